"""Tests of both kinds of hosts, namespaces and loopback. A cut must stop what it names, and nothing else."""

import asyncio
import os
import socket
from pathlib import Path

import pytest

from jepsen_like.cluster import hosts as host_kinds
from jepsen_like.cluster import namespaces
from jepsen_like.cluster.hosts import LoopbackHosts, NamespaceHosts
from jepsen_like.cluster.namespaces import why_no_namespaces
from jepsen_like.cluster.proxy import Shape
from raftstore.system.programs import CommandError

pytestmark = pytest.mark.real_clock

NODES = ["n1", "n2", "n3"]
ARRIVES_S = 3.0
QUIET_S = 0.25  # ample time for a packet that is not cut to arrive


class Stations:
    """A UDP socket on each node's host."""

    def __init__(self, hosts: NamespaceHosts) -> None:
        self._addresses: dict[str, tuple[str, int]] = {}
        self.sockets: dict[str, socket.socket] = {}
        for node in NODES:
            sock = hosts._network.of[node].inside(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
            host, port = hosts.peer(node).split(":")
            self._addresses[node] = (host, int(port))
            sock.bind(self._addresses[node])
            sock.setblocking(False)
            self.sockets[node] = sock

    async def passes(self, source: str, target: str, wait_s: float) -> bool:
        """Whether a packet from one node reaches the other."""
        loop = asyncio.get_running_loop()
        text = os.urandom(8)
        self.sockets[source].sendto(text, self._addresses[target])
        try:
            async with asyncio.timeout(wait_s):
                while await loop.sock_recv(self.sockets[target], 100) != text:
                    pass
        except TimeoutError:
            return False
        return True

    def close(self) -> None:
        for sock in self.sockets.values():
            sock.close()


@pytest.mark.parametrize("has_moved", [False, True])
@pytest.mark.parametrize("shaped", [False, True])
def test_a_cut_loses_packets_in_one_direction_and_no_others(shaped: bool, has_moved: bool, tmp_path: Path) -> None:
    """Only the direction from n1 to n2 is cut, even if n2's address has changed.

    This is tested with the kernel's bridge and with our own switch.
    """

    async def main(hosts: NamespaceHosts) -> None:
        await hosts.start(dict)
        if has_moved:
            before = hosts.peer("n2")
            await hosts.move("n2")
            assert hosts.peer("n2") != before
        stations = Stations(hosts)
        try:
            assert await stations.passes("n1", "n2", ARRIVES_S)
            await hosts.cut({("n1", "n2")})
            assert not await stations.passes("n1", "n2", QUIET_S)
            assert await stations.passes("n2", "n1", ARRIVES_S)
            assert await stations.passes("n1", "n3", ARRIVES_S)
            await hosts.cut([])
            assert await stations.passes("n1", "n2", ARRIVES_S)
            if shaped:
                await hosts.shape(Shape(loss=1.0))
                assert not await stations.passes("n3", "n2", QUIET_S)
                await hosts.shape(Shape())
                assert await stations.passes("n3", "n2", ARRIVES_S)
        finally:
            stations.close()
            await hosts.close()

    why = why_no_namespaces()
    if why:
        assert host_kinds.choose("auto", NODES, tmp_path, 1, shaped=shaped).unavailable["namespaces"] == why
        pytest.skip(why)
    hosts = host_kinds.choose("namespaces", NODES, tmp_path, 1, shaped=shaped)
    assert isinstance(hosts, NamespaceHosts)
    asyncio.run(main(hosts))


def test_what_a_machine_cannot_do_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without namespaces, "auto" chooses loopback and reports its limitations. Requesting namespaces is an error."""
    monkeypatch.setattr(host_kinds, "why_no_namespaces", lambda: "the kernel said no")
    chosen = host_kinds.choose("auto", NODES, tmp_path, 1, shaped=True)
    assert isinstance(chosen, LoopbackHosts)
    assert chosen.unavailable["namespaces"] == "the kernel said no"
    assert any("reordering" in what for what in chosen.unavailable)
    with pytest.raises(CommandError, match="the kernel said no"):
        host_kinds.choose("namespaces", NODES, tmp_path, 1, shaped=True)


def test_without_nft_our_own_switch_makes_the_cuts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel's bridge needs nft. Without nft, the run uses our own switch and reports that."""
    made: list[bool] = []

    class Recorded(NamespaceHosts):
        def __init__(self, *given: object, shaped: bool) -> None:
            made.append(shaped)
            self.unavailable = {}

    monkeypatch.setattr(host_kinds, "why_no_namespaces", lambda: "")
    monkeypatch.setattr(host_kinds, "NamespaceHosts", Recorded)
    monkeypatch.setattr(namespaces, "has_nft", lambda: False)
    assert "nft" in host_kinds.choose("auto", NODES, tmp_path, 1, shaped=False).unavailable["kernel bridge"]
    assert made == [True]
