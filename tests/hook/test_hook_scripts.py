"""What a node makes of the copies of the packaged OpenVPN scripts, and of other hooks."""

import pytest

from raftstore import Reason, Rejected, deploy
from raftstore.hook import admission
from raftstore.hook.scripts import SCRIPTS, Age, copies_beside, recognize
from raftstore.testing.waiting import until
from tests.hook.rig import PHONE, SCRIPT, gateways
from tests.support.data_path import now

HOOK_HEADER = "# For `raftstore run --hook`: lists and stops clients of OpenVPN.\n"
OLD_CONNECT = "#!/bin/sh\n# OpenVPN `client-connect` script: admits a client once this gateway owns its session.\n"
CURRENT_HOOK = f"{SCRIPT}{HOOK_HEADER}# raftstore-release: 99.0.0\n"


@pytest.fixture(autouse=True)
def frequent_looks(monkeypatch):
    monkeypatch.setattr(admission, "INSTANCES_INTERVAL_S", 0.1)


@pytest.mark.parametrize("name", SCRIPTS)
@pytest.mark.parametrize(
    "edit",
    [str, "# Changed by us.\n{}".format, "\ufeff{}".format, lambda text: text.replace("\n", "\r\n")],
    ids=["unedited", "comment", "bom", "crlf"],
)
def test_a_packaged_script_is_current_however_it_is_saved(tmp_path, name, edit):
    text = deploy.text(f"openvpn/{name}")
    assert "\n# raftstore-release: {}.{}.{}\n".format(*SCRIPTS[name].release) in text
    (tmp_path / name).write_text(edit(text), newline="")
    assert recognize(name, tmp_path / name).age is Age.CURRENT


def test_nothing_is_judged_beside_another_hook(tmp_path):
    (tmp_path / "client-connect").write_text(OLD_CONNECT)
    for content in (b"", b"\x7fELF\xff", b"#!/bin/sh\n# For `raftstore run --hook`: stops clients of ocserv.\n"):
        (tmp_path / "hook").write_bytes(content)
        assert copies_beside(tmp_path / "hook") == []


def warnings_of(vpn):
    return " ".join(vpn.hook._status().get("warnings", []))


async def is_admitted(vpn):
    try:
        await vpn.node._check_login("alice", PHONE, "")
    except Rejected as refusal:
        assert refusal.reason is Reason.NOT_GATED and "before 0.11.0" in str(refusal)
        return False
    return True


@pytest.mark.slow
async def test_an_old_connect_script_closes_the_gateway_until_it_is_replaced(tmp_path):
    async with gateways(tmp_path, 1, script=CURRENT_HOOK) as [vpn]:
        vpn.hook._lifecycle.keeps_vote = True
        await until(lambda: vpn.hook.why_not_serving() is None)
        (tmp_path / "client-connect").write_text(OLD_CONNECT)
        await until(lambda: "client-connect is from before 0.11.0" in (vpn.hook.why_not_serving() or ""))
        assert vpn.wall.deadline_ns < now() and not await is_admitted(vpn)
        (tmp_path / "client-connect").write_text(deploy.text("openvpn/client-connect") + "# edited\n")
        await until(lambda: vpn.hook.why_not_serving() is None)
        assert await is_admitted(vpn) and not warnings_of(vpn)


@pytest.mark.slow
async def test_a_node_that_has_started_with_an_old_hook_needs_a_restart(tmp_path):
    async with gateways(tmp_path, 1, script=SCRIPT + HOOK_HEADER) as [vpn]:
        assert not await is_admitted(vpn) and "vpn-1 is from before 0.11.0" in warnings_of(vpn)
        (tmp_path / "draft").write_text(CURRENT_HOOK)
        (tmp_path / "draft").chmod(0o755)
        (tmp_path / "draft").rename(vpn.script)
        await until(lambda: "has started with a hook" in warnings_of(vpn))
        assert not await is_admitted(vpn)


@pytest.mark.slow
async def test_an_outdated_copy_is_only_named(tmp_path):
    (tmp_path / "client-connect").write_text(f"{OLD_CONNECT}# Raftstore-Login\n")
    async with gateways(tmp_path, 1, script=CURRENT_HOOK) as [vpn]:
        assert f"{tmp_path}/client-connect is from an earlier release" in warnings_of(vpn)
        assert await is_admitted(vpn)
