"""`status` compares this machine's file `revoked` with what the nodes refuse."""

import pytest

from raftstore import ClusterConfig, manage
from raftstore.manage.certificates.unenforced import about_unenforced
from raftstore.members.revoked_names import REVOKED_NAMES_MAX, time_text
from raftstore.testing.waiting import until
from raftstore.transport.revocations import read_revocations, shown_names
from tests.support.statuses import node_status

NEW_YEAR = 1_577_836_800  # of 2020


@pytest.mark.slow
async def test_status_fails_until_the_nodes_enforce_the_local_file(running):
    async with running() as site:
        file = site.here / "revoked"
        file.write_text("alice 2020-01-01\n")
        await manage.share_revocations(site.cluster)
        assert (await site.type("status")).exit_code == 0
        assert (await site.type("cert", "revoke", "alice", "--file-only")).exit_code == 0
        status = await site.type("status")
        assert status.exit_code == 6 and status.stdout.endswith(": raftstore cert revoke --from-file\n")
        assert (await site.type("cert", "revoke", "--from-file")).exit_code == 0
        assert (await site.type("status")).exit_code == 0

        async def causes():
            return (await manage.check_health(site.cluster)).causes

        async def names_only_the_others():
            return "radius, but those keys still work at vpn-2, vpn-3." in (await site.type("status")).stdout

        file.write_text("radius\n")
        site.copy("vpn-1", "revoked")
        await until(names_only_the_others)
        assert await causes() == [manage.Cause.REVOCATION_UNENFORCED]
        site.copy("vpn-2", "revoked")
        site.copy("vpn-3", "revoked")
        assert await site.refusing("radius") == ["vpn-1", "vpn-2", "vpn-3"]
        assert await causes() == []


@pytest.fixture
def config(tmp_path):
    return ClusterConfig.from_dict(
        {"cluster": "c", "node": [{"id": "vpn-1", "peer": "127.0.0.1:1"}]}, base_dir=tmp_path
    )


@pytest.mark.parametrize("count", [1, 2 * REVOKED_NAMES_MAX])
def test_a_copied_file_counts_as_enforced_whatever_its_length(config, count):
    config.ca_path.with_name("revoked").write_text("".join(f"user-{n} {2000 - n % 20}-01-01\n" for n in range(count)))
    listed = read_revocations(config.ca_path)
    having = node_status(authority="ca", revoked=shown_names(listed.before), revoked_before=listed.shown_times({}))
    lacking = node_status(authority="ca", revoked=[], revoked_before={})
    assert about_unenforced({"vpn-1": having}, config) is None
    assert "user-0" in about_unenforced({"vpn-1": lacking}, config).sentence


@pytest.mark.parametrize(("before", "is_reported"), [(999, False), (1_000, False), (1_001, True), (10**6, True)])
def test_a_full_list_in_the_status_may_omit_only_earlier_revocations(config, before, is_reported):
    config.ca_path.with_name("revoked").write_text(f"alice {time_text(NEW_YEAR + before)}\n")
    shown = {f"user-{number}": NEW_YEAR + 1_000 + number for number in range(REVOKED_NAMES_MAX)}
    status = node_status(authority="ca", revoked=shown_names(shown), revoked_before=shown)
    assert (about_unenforced({"vpn-1": status}, config) is not None) is is_reported
