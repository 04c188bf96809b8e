"""A revocation fails for a name that no known certificate has, because the key that was meant still works."""

import shutil

import pytest

from raftstore import manage

pytestmark = pytest.mark.slow


async def test_a_wrong_name_is_committed_but_fails_with_the_likely_one(running):
    async with running(1) as site:
        for suffix in ("pem", "key"):
            shutil.copy(site.here / f"radius.{suffix}", site.here / f"login-server.{suffix}")
        meant = {"Alice": "alice", "ALICE": "alice", "alcie": "alice", "alice.pem": "alice", "login-server": "radius"}
        for typed, name in meant.items():
            done = await site.type("cert", "revoke", typed)
            assert done.exit_code == 1 and f"names {typed}, and the cluster has committed that" in done.stdout
            assert f"Did you mean {name}?" in done.stderr and "--issued-elsewhere" in done.stderr
            assert typed in site.nodes["vpn-1"].status()["revoked_by_cluster"]
        assert await site.refusing("radius") == []
        assert (await site.type("cert", "revoke", "Alice")).exit_code == 1, "a second attempt makes it no better"


async def test_a_known_name_beside_a_wrong_one_is_revoked(running):
    async with running(1) as site:
        with pytest.raises(manage.UnknownNameError, match="is named nobody") as failure:
            await manage.revoke_certificates(site.cluster, ["alice", "nobody"])
        assert failure.value.revoked.confirmed == await site.refusing("alice") == ["vpn-1"]


async def test_a_certificate_from_elsewhere_is_revoked_on_request(running):
    async with running(1) as site:
        assert (await site.type("cert", "revoke", "--issued-elsewhere", "dave")).exit_code == 0
        warned = await site.type("cert", "revoke", "--file-only", "erin")
        assert warned.exit_code == 0 and "is named erin" in warned.stderr
        committed = await site.type("cert", "revoke", "--from-file", "erin")
        assert (committed.exit_code, committed.stderr) == (0, "")
        assert site.nodes["vpn-1"].status()["revoked_by_cluster"] == ["dave", "erin"]


async def test_the_directory_remembers_a_certificate_that_has_left_it(running, tmp_path):
    async with running(1) as site:
        assert (await site.type("cert", "client", "dave", str(tmp_path / "away"))).exit_code == 0
        shutil.rmtree(tmp_path / "away")
        assert (await site.type("cert", "revoke", "dave")).exit_code == 0
