"""The command `download` of the example VPN, and the judge that it relies on."""

import re
import sys

import pytest

from examples.session_vpn.download.faults import show
from examples.session_vpn.download.network import TunVpn
from examples.session_vpn.download.wiretap import RunFailed, Turns
from tests.examples.session_vpn.rig import run

FAULTS = (
    "She gets a new address",
    r"vpn-\d is killed by SIGKILL",
    r"vpn-\d is frozen by SIGSTOP",
    r"vpn-\d is cut off from its peers",
    r"vpn-\d is drained by SIGTERM",
)
IGNORES_ITS_HANDLES = """
from examples.session_vpn.__main__ import main
from examples.session_vpn.server import Server
from examples.session_vpn.tunnel import Tunnel

Tunnel.may_pass = lambda self: True
Server.drop = lambda self, handle: None
main()
"""


class CarelessVpn(TunVpn):
    def program(self):
        return [sys.executable, "-c", IGNORES_ITS_HANDLES]


@pytest.mark.real_clock
@pytest.mark.usefixtures("tun_devices")
def test_a_download_survives_a_roam_a_kill_a_pause_a_partition_and_a_drain():
    done = run("download")
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    for fault in FAULTS:
        assert re.search(rf"^{fault}\. +vpn-\d continues after a silence of [\d,]+ ms\.$", done.stdout, re.MULTILINE)
    assert "with the right SHA-256" in done.stdout
    assert re.search(r"[23] nodes forwarded [\d,]+ packets in turn", done.stdout)


@pytest.mark.real_clock
@pytest.mark.usefixtures("tun_devices")
async def test_a_server_that_ignores_its_handles_fails_the_run():
    with pytest.raises(RunFailed, match="two nodes forwarded for one client"):
        await show(CarelessVpn)


def test_a_late_bound_does_not_give_a_replaced_node_its_turn_back():
    turns = Turns()
    for node_id, epoch in [("vpn-1", 1), ("vpn-2", 2), ("vpn-1", 1)]:
        turns.note_bound(node_id, epoch)
    turns.note_forwarded("vpn-2")
    with pytest.raises(RunFailed, match="vpn-1 did so after vpn-2"):
        turns.note_forwarded("vpn-1")


def test_a_pause_excuses_one_packet_of_the_paused_node():
    turns = Turns()
    turns.note_bound("vpn-2", 2)
    turns.note_pause("vpn-1")
    with pytest.raises(RunFailed):
        turns.note_forwarded("vpn-3")
    turns.note_forwarded("vpn-1")
    assert turns.late_packets == 1
    with pytest.raises(RunFailed):
        turns.note_forwarded("vpn-1")
