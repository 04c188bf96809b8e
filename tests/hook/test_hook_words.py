"""What a hook is told at a refusal and at a stop, and what it can tell the operator."""

import tempfile

import pytest

from raftstore import Rejected, local_cluster
from raftstore.hook import watch
from raftstore.hook.gateway import Hook
from raftstore.hook.places import GatedPlace
from raftstore.testing.waiting import until
from tests.hook.rig import LAPTOP, PHONE, SCRIPT, TestGate, gateways
from tests.support.data_path import end, now

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_tls")]

FULL_DISK = r"""#!/bin/sh
# raftstore-hook-words: check
[ "$1" != check ] || { printf "/tmp is\033 full\nmore"; exit 1; }
"""


@pytest.mark.parametrize("is_declared", [True, False])
async def test_only_a_hook_that_declares_it_hears_of_a_failed_attach(tmp_path, is_declared):
    script = SCRIPT + "# raftstore-hook-words: refuse\n" * is_declared
    async with gateways(tmp_path, 1, script=script) as (vpn,):
        await vpn.node.attach("alice", binding=PHONE, nonce=2, create=True)
        with pytest.raises(Rejected):
            await vpn.node.attach("alice", binding=LAPTOP, nonce=1, create=True)
        await until(lambda: vpn.inputs("refuse") or not is_declared)
        await end(vpn.node, "alice")
        assert vpn.inputs("refuse") == [{"session_id": "alice", "binding": LAPTOP._asdict()}] * is_declared


async def test_the_status_shows_why_a_check_has_failed(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "CHECK_INTERVAL_S", 0.05)
    async with gateways(tmp_path, 1, script=FULL_DISK) as (vpn,):
        [warning] = await until(lambda: vpn.node.status().get("warnings"))
        assert warning.startswith("its VPN cannot serve clients: /tmp is") and warning.endswith("full")
        assert warning.isprintable() and vpn.node.status()["vpn_problem"] in warning


async def test_a_release_needs_no_temporary_directory(tmp_path, monkeypatch):
    async with gateways(tmp_path, 1) as (vpn,):
        await vpn.node.attach("alice", binding=PHONE, create=True)
        with monkeypatch.context() as patch:
            patch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
            await end(vpn.node, "alice")
        assert "release alice" in vpn.calls()


@pytest.mark.parametrize("trouble", ["nothing", "reset-fails", "reset-waits"])
async def test_an_orderly_stop_resets_through_the_open_gate_and_always_closes_it(tmp_path, trouble):
    async with gateways(tmp_path, 1) as (vpn,):
        await vpn.node.attach("alice", binding=PHONE, create=True)
        await until(lambda: now() < vpn.wall.deadline_ns)
        call, was_open = vpn.hook._program.call, []

        async def note_gate(what, session=None):
            was_open.append(now() < vpn.wall.deadline_ns)
            await call(what, session)

        vpn.hook._program.call = note_gate
        with vpn.when(trouble):
            await vpn.hook.stop()
        assert was_open == [True, False] and vpn.wall.deadline_ns == 0
        assert vpn.calls("begin") == ["reset"] * 3


@pytest.mark.parametrize(
    ("places", "is_warned"),
    [
        ([GatedPlace("eth0", 500), GatedPlace("eth0", 4500)], True),
        ([GatedPlace("eth0", 4500), GatedPlace("xfrm0")], False),
        ([GatedPlace("eth0", 1194)], False),
    ],
)
async def test_a_gate_that_plain_esp_would_pass_gets_a_warning(places, is_warned, caplog):
    async with local_cluster(1) as nodes:
        hook = Hook(nodes["vpn-1"], "/bin/true", places, lambda _: TestGate())
        await hook.start()
        await hook.stop()
    assert ("Plain ESP" in caplog.text) == is_warned
