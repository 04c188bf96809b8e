"""The listener that reports the sources of packets that arrive at WireGuard's port."""

import contextlib
import socket
import sys
import time

import pytest

from jepsen_like.tunnel.user import udp
from raftstore.config import Address
from raftstore.gate import Gate
from raftstore.system.clock import SystemClock
from raftstore.testing.network import PORT
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.kernel import senders
from raftstore.wireguard.kernel.senders import SenderWatch
from tests.wireguard.messages import next_message

pytestmark = pytest.mark.real_clock

GATEWAY = {4: "203.0.113.1", 6: "fd01::1"}
NEAR = {4: "203.0.113.201", 6: "fd01::201"}


class Scene:
    def __init__(self, site, stack):
        self.site, self._stack = site, stack

    def listen(self):
        watch = self.site.first.host.inside(lambda: SenderWatch("outer", PORT))
        self.watch = self._stack.enter_context(contextlib.closing(watch))

    def sender(self, version):
        return self._stack.enter_context(udp(self.site.net.near, NEAR[version]))

    def heard(self, version):
        """Return all senders so far. A final marker sender shows that their packets have arrived."""
        last, found = self.sender(version), set()

        def has_arrived():
            last.sendto(b"", (GATEWAY[version], PORT))
            found.update(self.watch.senders())
            return name(last) in found

        wait_until(has_arrived)
        return found - {name(last)}


def name(sender):
    return str(Address(*sender.getsockname()[:2]))


@pytest.fixture
def scene(lone):
    with contextlib.ExitStack() as stack:
        yield Scene(lone, stack)


@pytest.mark.parametrize("version", [4, 6])
def test_it_reports_each_sender_to_the_port_at_intervals(scene, version, monkeypatch):
    monkeypatch.setattr(senders, "AGAIN_MS", 2_000)
    scene.listen()
    assert not scene.heard(version)
    port = (GATEWAY[version], PORT)
    busy, fragmented, with_options, elsewhere = (scene.sender(version) for _ in range(4))
    if version == 4:
        with_options.setsockopt(socket.IPPROTO_IP, socket.IP_OPTIONS, b"\x01" * 40)
    start_s = time.monotonic()
    for _ in range(3 * senders.READS_MAX):
        with contextlib.suppress(BlockingIOError):
            busy.sendto(b"data", port)
    fragmented.sendto(bytes(4_000), port)
    with_options.sendto(b"data", port)
    elsewhere.sendto(b"data", (GATEWAY[version], PORT + 1))
    assert scene.heard(version) == {name(busy), name(fragmented), name(with_options)}

    wait_until(lambda: busy.sendto(b"data", port) and name(busy) in scene.watch.senders())
    assert time.monotonic() - start_s > 1.9


def test_one_poll_reads_no_more_than_its_limit(scene, monkeypatch):
    monkeypatch.setattr(senders, "READS_MAX", 5)
    scene.listen()
    scene.heard(4)
    crowd = [scene.sender(4) for _ in range(20)]
    for sender in crowd:
        sender.sendto(b"data", (GATEWAY[4], PORT))
    looks = []
    wait_until(lambda: looks.append(scene.watch.senders()) or set().union(*looks) >= set(map(name, crowd)))
    assert max(map(len, looks)) <= 5


def test_it_receives_nothing_behind_a_closed_gate(scene):
    host = scene.site.first.host
    gate = host.inside(lambda: Gate.open("senders", watch=True))
    host.inside(lambda: gate.attach_port("outer", PORT))
    scene.listen()
    with udp(host, GATEWAY[4], PORT + 1) as beside:
        early = scene.sender(4)
        early.sendto(b"data", (GATEWAY[4], PORT))
        early.sendto(b"data", beside.getsockname())
        assert next_message(beside)
    gate.open_until(SystemClock.now_ns() + 300 * 10**9)
    assert not scene.heard(4)


def test_the_capabilities_of_the_systemd_unit_are_enough(lone):
    """Without CAP_PERFMON the kernel's verifier is stricter."""
    program = (
        f"from raftstore.wireguard.kernel.senders import SenderWatch; SenderWatch('outer', {PORT}).close(); print('ok')"
    )
    assert (
        lone.first.sh(f'setpriv --bounding-set -all,+net_admin,+net_raw,+bpf {sys.executable} -c "{program}"') == "ok\n"
    )
