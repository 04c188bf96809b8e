"""A gateway with many clients learns new endpoints from WireGuard's packets. Here one client counts as many."""

import sys

import pytest

from jepsen_like.tunnel.user import udp
from raftstore.config import Address
from raftstore.gate import BpfDeniedError
from raftstore.system import bpf
from raftstore.system.programs import CommandError
from raftstore.testing.network import INSIDE, PORT, SHARED
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.kernel import peer_watch
from raftstore.wireguard.kernel.message_tap import DATA, MessageTap
from tests.wireguard.messages import forged_data
from tests.wireguard.remote import ADDRESSES, LISTENS, Remote, some_key
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock

NEAR = {4: "203.0.113.201", 6: "fd01::201"}


class Scene:
    """A gateway that has swept once, and its client, which has not connected yet."""

    def __init__(self, site, monkeypatch, version=4):
        monkeypatch.setattr(peer_watch, "SWEEP_CLIENTS_PER_S", 0.001)
        monkeypatch.setattr(peer_watch, "SWEEP_MAX_S", 60)
        self.site, self.gateway, self.version = site, site.first, version
        self.gateway.start(address=SHARED[version == 6])
        self.client = Remote(site.net.near, dials=str(Address(SHARED[version == 6], PORT)), keepalive=900)
        self.gateway.run(self.gateway.carry(some_key(), ("10.20.128.77",)))
        self.client.come_to(self.gateway)
        self.watch = self.gateway.path._path.watch
        self.sweeps = 0
        self.peers()
        read = self.watch._read_peers

        def counted():
            self.sweeps += 1
            return read()

        self.watch._read_peers = counted

    def in_thread(self, function):
        return self.gateway.path._thread.submit(function).result()

    def peers(self):
        self.in_thread(self.watch.take_news)
        return self.in_thread(self.watch.peers)

    def send(self):
        """Make the client send a packet that gets no reply."""
        with udp(self.client.host, ADDRESSES[0]) as sender:
            sender.sendto(b"?", ("10.20.0.99", 9))

    def is_known_at(self, port):
        peer = self.peers()[self.client.key]
        return peer.is_connected and peer.endpoint == str(Address(NEAR[self.version], port))

    def roam(self, port):
        sh(self.client.host, f"wg set wg0 listen-port {port}")


@pytest.mark.parametrize("version", [4, 6])
def test_a_client_that_connects_and_roams_is_followed_without_a_dump(lone, monkeypatch, version):
    scene = Scene(lone, monkeypatch, version)
    scene.gateway.sh("nft 'table inet mute { chain f { type filter hook prerouting priority 0; iif wg0 drop; }; }'")
    for port in (LISTENS, 4_001, LISTENS):
        scene.roam(port)
        wait_until(lambda port=port: scene.send() or scene.is_known_at(port))
    scene.gateway.sh("nft delete table inet mute")
    scene.roam(4_002)
    scene.client.talk_to(lone.net.inside)
    assert scene.is_known_at(4_002)
    known = scene.peers()
    scene.client.talk_to(lone.net.inside)
    assert scene.peers() is known and scene.sweeps == 0
    assert scene.gateway.peers()[scene.client.key].keepalive == 900


def test_packets_that_wireguard_has_not_sent_move_no_client(lone, monkeypatch):
    """One arrives with the index of a real session. The other is forwarded, like that of a nested tunnel."""
    scene = Scene(lone, monkeypatch)
    scene.client.talk_to(lone.net.inside)
    assert scene.is_known_at(LISTENS)
    own, theirs = (next(reversed(each._new)) for each in (scene.watch._own_indexes, scene.watch._their_indexes))
    sent = scene.gateway.peers()[scene.client.key].sent_bytes
    with udp(lone.net.near, NEAR[4], 4_001) as stranger:
        stranger.sendto(bytes([DATA, 0, 0, 0]) + own + bytes(24), (SHARED[0], PORT))
        wait_until(lambda: scene.peers() and scene.gateway.peers()[scene.client.key].sent_bytes > sent)

        scene.gateway.sh("echo 1 > /proc/sys/net/ipv4/ip_forward; ip rule add priority 1 iif inner lookup main")
        sh(lone.net.inside, f"ip route add {NEAR[4]} via 10.20.0.1")
        with udp(lone.net.inside, INSIDE[0], PORT) as inside:
            inside.sendto(bytes([DATA, 0, 0, 0]) + theirs + bytes(24), stranger.getsockname())
        stranger.settimeout(60)
        assert stranger.recvfrom(100)[1] == (INSIDE[0], PORT)
    assert scene.is_known_at(LISTENS) and scene.sweeps == 0


def test_the_device_is_read_after_each_of_our_changes_and_by_the_sweep(lone, monkeypatch):
    scene, own, foreign = Scene(lone, monkeypatch), some_key(), some_key()
    scene.gateway.run(scene.gateway.carry(own))
    assert own in scene.peers()
    scene.gateway.run(scene.gateway.path.release(own))
    assert own not in scene.peers()
    scene.gateway.sh(f"wg set wg0 peer {foreign}")
    assert foreign not in scene.peers()
    monkeypatch.setattr(peer_watch, "SWEEP_MAX_S", 0.1)
    wait_until(lambda: foreign in scene.peers())


def test_the_device_is_read_if_a_handshake_matches_no_key_within_the_budget(lone, monkeypatch):
    monkeypatch.setattr(peer_watch, "MACS_PER_S", 0)
    scene = Scene(lone, monkeypatch)
    scene.client.talk_to(lone.net.inside)
    assert scene.is_known_at(LISTENS) and scene.sweeps == 1


def test_after_a_failed_sweep_each_poll_fails(lone, monkeypatch):
    scene = Scene(lone, monkeypatch)

    def fail():
        raise CommandError("wg has failed")

    scene.watch._read_peers = fail
    for look in (scene.watch.sweep, scene.watch.peers):
        with pytest.raises(CommandError):
            scene.in_thread(look)


def test_without_ebpf_dumps_find_new_endpoints_and_end_initiations(lone, monkeypatch):
    def deny(*_):
        raise BpfDeniedError("this process is not allowed to use BPF")

    monkeypatch.setattr(bpf, "_bpf", deny)
    scene = Scene(lone, monkeypatch)
    scene.client.mute()
    scene.client.come_to(scene.gateway, f"{NEAR[4]}:{LISTENS}")
    wait_until(lambda: scene.is_known_at(LISTENS) and not scene.gateway.path._path.handshakes._queue.keys)
    scene.roam(4_001)
    wait_until(lambda: scene.send() or scene.in_thread(scene.watch.take_news))
    assert scene.is_known_at(4_001)


def test_unknown_senders_are_not_shown_and_the_capabilities_of_the_systemd_unit_are_enough(lone):
    """Without CAP_PERFMON the kernel's verifier is stricter."""
    tap = lone.first.host.inside(lambda: MessageTap("outer", PORT))
    with udp(lone.net.near, NEAR[4]) as stranger, udp(lone.first.host, "203.0.113.1", PORT) as port:
        port.settimeout(60)
        for packet in (forged_data(), b"", b"\4\0\0\0", b"\1\0\0\0" + bytes(144), b"\2\0\0\0" + bytes(88)):
            stranger.sendto(packet, port.getsockname())
            port.recv(200)
    assert tap.messages() == []
    tap.close()
    program = f"from {MessageTap.__module__} import MessageTap; MessageTap('outer', {PORT}).close(); print('ok')"
    limited = "setpriv --bounding-set -all,+net_admin,+net_raw,+bpf"
    assert lone.first.sh(f'{limited} {sys.executable} -c "{program}"') == "ok\n"
