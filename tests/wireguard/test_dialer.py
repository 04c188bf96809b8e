"""When and where the gateway dials a site, in virtual time. `kernel/test_peers.py` covers this with real packets."""

import socket
from dataclasses import replace
from types import SimpleNamespace

import pytest

from raftstore.config import Address
from raftstore.wireguard import dialer, resolver
from raftstore.wireguard.dialer import EndpointDialer
from raftstore.wireguard.kernel import device
from raftstore.wireguard.kernel.device import Peer

OLD, NEW, OTHER = "198.51.100.1", "198.51.100.2", "198.51.100.3"
PORT = 4_000
PING_BYTES = 128
KEEPALIVE_BYTES = 32
BACK_WITHIN_S = 30


class World:
    """The clock and the name server. Resolving a name that starts with "slow" takes `SLOW_S`."""

    SLOW_S = 20

    def __init__(self, monkeypatch):
        self.now_s = 1_000_000
        self.records = {}
        self.asked = []
        self.running = []
        clock = SimpleNamespace(monotonic=lambda: self.now_s, time=lambda: self.now_s)
        for module in (dialer, resolver, device):
            monkeypatch.setattr(module, "time", clock)
        monkeypatch.setattr(
            resolver.BackgroundResolver, "_look_up", self._delayed(resolver.BackgroundResolver._look_up)
        )
        threads = SimpleNamespace(Thread=self._thread, Semaphore=resolver.threading.Semaphore)
        monkeypatch.setattr(resolver, "threading", threads)
        monkeypatch.setattr(socket, "getaddrinfo", self._answer)

    @staticmethod
    def _thread(target, args, **_):
        return SimpleNamespace(start=lambda: target(*args))

    def _delayed(self, look_up):
        def begin(names, host, name):
            self.asked.append(host)
            ends_s = self.now_s + (self.SLOW_S if host.startswith("slow") else 0)
            self.running.append((ends_s, lambda: look_up(names, host, name)))

        return begin

    def _answer(self, host, *_, **__):
        if host not in self.records:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [(0, 0, 0, "", (address, 0)) for address in self.records[host]]

    def tick(self):
        for _, end in (each for each in self.running if each[0] <= self.now_s):
            end()
        self.running = [each for each in self.running if each[0] > self.now_s]
        self.now_s += 1


class RemoteSite:
    """A site at `address` that has a session and sends only replies. The counters are read every `sweep_s`."""

    def __init__(self, world, *, keepalive=25, sweep_s=1):
        self.world, self.sweep_s = world, sweep_s
        self.address = OLD
        self.is_pinged = False
        self.dialled = []
        world.records["site.example"] = [OLD]
        self.peer = Peer("key", frozenset(), f"{OLD}:{PORT}", world.now_s, keepalive=keepalive, received_bytes=92)
        self._swept = self.peer
        self.dialer = EndpointDialer("203.0.113.100")
        self.dialer.add("key", Address("site.example", PORT), self.peer.endpoint)
        self.run(BACK_WITHIN_S)

    @property
    def is_reached(self):
        return self.peer.endpoint == f"{self.address}:{PORT}"

    def run(self, seconds):
        for _ in range(seconds):
            self.world.tick()
            self._exchange_packets()
            if self.world.now_s % self.sweep_s == 0:
                self._swept = self.peer
            for peer in self.dialer.due({"key": self._swept}):
                self.dialled.append(peer.endpoint)
                self.peer = replace(
                    self.peer, endpoint=peer.endpoint, sent_bytes=self.peer.sent_bytes + KEEPALIVE_BYTES
                )
                self._swept = replace(self._swept, endpoint=peer.endpoint)

    def _exchange_packets(self):
        peer, now_s = self.peer, self.world.now_s
        idle_bytes = KEEPALIVE_BYTES * (now_s % peer.keepalive == 0)
        peer = replace(peer, sent_bytes=peer.sent_bytes + (PING_BYTES if self.is_pinged else idle_bytes))
        is_rekeyed = now_s >= peer.last_handshake + 120
        if self.is_reached and (self.is_pinged or is_rekeyed):
            peer = replace(peer, received_bytes=peer.received_bytes + PING_BYTES)
            peer = replace(peer, last_handshake=now_s) if is_rekeyed else peer
        self.peer = peer

    def seconds_until_reached(self):
        for seconds in range(600):
            if self.is_reached:
                return seconds
            self.run(1)
        pytest.fail("the site was not reached")


@pytest.fixture
def world(monkeypatch):
    return World(monkeypatch)


@pytest.mark.parametrize("is_pinged", [False, True])
@pytest.mark.parametrize("sweep_s", [1, 13])
def test_a_site_is_back_within_half_a_minute_whenever_it_moves(world, is_pinged, sweep_s):
    for pause_s in range(26):
        site = RemoteSite(world, sweep_s=sweep_s)
        site.is_pinged = is_pinged
        site.run(pause_s)
        site.address = NEW
        world.records["site.example"] = [NEW]
        assert site.seconds_until_reached() <= BACK_WITHIN_S
        site.run(300)
        assert site.dialled == [f"{NEW}:{PORT}"]


@pytest.mark.parametrize("late_s", [1, 17, 40, 200])
def test_a_late_record_is_dialed_as_soon_as_it_is_known(world, late_s):
    site = RemoteSite(world)
    site.is_pinged = True
    site.run(5)
    site.address = NEW
    site.run(late_s)
    world.records["site.example"] = [NEW]
    assert site.seconds_until_reached() <= resolver.LOOKUP_EVERY_S + 2


def test_a_site_that_has_roamed_and_falls_silent_is_dialed_at_its_name(world):
    site = RemoteSite(world)
    site.is_pinged = True
    site.address = OTHER
    site.peer = replace(site.peer, endpoint=f"{OTHER}:{PORT}")
    site.run(300)
    assert not site.dialled
    site.address = OLD
    assert site.seconds_until_reached() <= BACK_WITHIN_S


@pytest.mark.parametrize("keepalive", [1, 25])
@pytest.mark.parametrize("sweep_s", [1, 13])
def test_keepalives_need_no_answer_and_the_order_of_records_is_no_change(world, keepalive, sweep_s):
    site = RemoteSite(world, keepalive=keepalive, sweep_s=sweep_s)
    for records in ([OLD, OTHER], [OTHER, OLD]) * 5:
        world.records["site.example"] = records
        site.run(30)
    assert not site.dialled


def test_a_wrong_record_moves_no_site_that_is_heard_and_an_idle_one_comes_back(world):
    site = RemoteSite(world)
    site.is_pinged = True
    world.records["site.example"] = [OTHER]
    site.run(250)
    assert not site.dialled and not site.dialer.redirected({"key": site.peer})
    site.is_pinged = False
    site.run(15)
    assert site.dialer.redirected({"key": site.peer}) == {"key": f"{OTHER}:{PORT}"}
    site.is_pinged = True
    assert site.seconds_until_reached() <= BACK_WITHIN_S
    site.run(300)
    assert len(site.dialled) == 2 and not site.dialer.redirected({"key": site.peer})


def test_a_failing_name_server_is_reported_only_when_the_site_is_missing(world):
    site = RemoteSite(world)
    world.records.clear()
    site.run(300)
    assert not site.dialled and not site.dialer.warnings()
    site.address = NEW
    site.run(200)
    assert set(site.dialled) == {f"{OLD}:{PORT}"}
    [warning] = site.dialer.warnings()
    assert "cannot resolve the client endpoint site.example" in warning


def test_lookups_are_bounded_and_each_name_has_its_turn(world):
    many = EndpointDialer("203.0.113.100")
    hosts = [f"{kind}-{number}.example" for kind, count in (("slow", 200), ("quick", 1_000)) for number in range(count)]
    for host in hosts:
        many.add(host, Address(host, PORT), None)
    for _ in range(200):
        world.tick()
        before = len(world.asked)
        for _ in range(5):
            many.due({})
        assert len(world.asked) - before <= resolver.LOOKUPS_PER_S
        assert len(world.running) <= resolver.LOOKUPS_AT_ONCE
    assert set(world.asked) == set(hosts)
    many.remove(hosts)
    world.asked.clear()
    for _ in range(2 * World.SLOW_S):
        world.tick()
        many.due({})
    assert not world.asked
