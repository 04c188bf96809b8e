"""Handshake initiations to many clients through a real device: the window, the order, and waiting peers."""

import asyncio
import contextlib
import os
from pathlib import Path

import pytest

from jepsen_like.tunnel.answering import HOST, AnsweringCrowd, client_address, client_endpoint
from jepsen_like.tunnel.user import SERVER, received, udp
from raftstore.config import Address
from raftstore.system.clock import SystemClock
from raftstore.testing.devices import uses_kernel
from raftstore.testing.network import PORT, SHARED
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients.entry import ClientEntry
from raftstore.wireguard.kernel import handshake_queue
from tests.wireguard.messages import INITIATION, forged_data, next_message
from tests.wireguard.remote import LISTENS, Remote, some_key

pytestmark = pytest.mark.real_clock


def fix_window(monkeypatch, size):
    """Keep initiations from timing out, so that a busy machine makes no difference."""
    for name, value in {"WINDOW_MIN": size, "WINDOW_MAX": size, "RESPONSE_TIMEOUT_S": 600, "AGAIN_AFTER_S": ()}.items():
        monkeypatch.setattr(handshake_queue, name, value)


def serve_all(gateway, endpoints, **fields):
    """Make these clients arrive simultaneously. `endpoints` is keyed by their public keys."""
    entries = (ClientEntry(key, (client_address(n),), SERVER, **fields) for n, key in enumerate(endpoints))

    async def at_once():
        await asyncio.gather(*(gateway.serve(entry, endpoints[entry.key]) for entry in entries))

    gateway.run(at_once())


def place(receiver):
    return str(Address(*receiver.getsockname()))


def test_the_window_prevents_the_cookie_replies_that_a_burst_of_responses_triggers(lone, monkeypatch):
    """The clients hold their responses back for as long as initiations keep arriving."""
    if uses_kernel():
        pytest.skip("the kernel's WireGuard bears four times as many")
    gateway, count = lone.first, 500
    gateway.start()
    for thread in os.listdir(f"/proc/{gateway.device.process.pid}/task"):  # With many CPUs it might keep up.
        os.sched_setaffinity(int(thread), sorted(os.sched_getaffinity(0))[:2])
    with contextlib.closing(AnsweringCrowd(lone.net.near, count)) as crowd:
        endpoints = {key: client_endpoint(number) for number, key in enumerate(crowd.keys)}
        crowd.delay(quiet_s=0.05)
        fix_window(monkeypatch, handshake_queue.WINDOW_MIN)
        serve_all(gateway, endpoints)
        wait_until(lambda: crowd.tally().shaken == count, poll_s=0.05)
        assert (crowd.tally().initiations, crowd.tally().cookie_replies) == (count, 0)

        fix_window(monkeypatch, count)
        wait_until(lambda: is_overloaded_by_a_burst(gateway, crowd, endpoints))
        wait_until(lambda: gateway.run(gateway.path._watch_endpoints()) or window(gateway).overloaded_until_s)


def is_overloaded_by_a_burst(gateway, crowd, endpoints):
    """Make all clients respond at once. Returns False if part of the burst never reached the device.

    That happens when the device gets no CPU during the burst. Its socket then keeps about 250 responses and drops the
    others, and the device can work through that many without ever counting as overloaded.
    """
    count, dropped_before = len(endpoints), dropped_packets(gateway)
    crowd.begin()
    crowd.delay(quiet_s=600)
    serve_all(gateway, endpoints)
    wait_until(lambda: crowd.tally().initiations >= count, poll_s=0.05)
    crowd.delay()

    def has_ended():
        tally = crowd.tally()
        return tally.cookie_replies or tally.shaken + dropped_packets(gateway) - dropped_before >= count

    wait_until(has_ended, poll_s=0.05)
    if crowd.tally().cookie_replies:
        return True
    assert dropped_packets(gateway) > dropped_before, "the device kept up with the whole burst"
    return False


def dropped_packets(gateway):
    """Return how many packets the gateway's UDP sockets have dropped. The count is the table's last column."""
    _, *sockets = Path(f"/proc/{gateway.device.process.pid}/net/udp").read_text().splitlines()
    return sum(int(line.split()[-1]) for line in sockets)


def window(gateway):
    return gateway.path._path.handshakes._queue._window


def test_a_sender_gets_an_initiation_while_silent_clients_fill_the_window_and_the_others_wait(
    lone, monkeypatch, caplog
):
    gateway = lone.first
    gateway.start()
    fix_window(monkeypatch, 2)
    with udp(lone.net.near, HOST) as sender, udp(lone.net.near, HOST) as idle, udp(lone.net.near, HOST) as leaving:
        keys = [some_key() for _ in range(5)]
        endpoints = dict(zip(keys, [f"{HOST}:9", f"{HOST}:10", *map(place, (leaving, idle, sender))], strict=True))
        serve_all(gateway, endpoints, keepalive=25)
        wait_until(lambda: sender.sendto(forged_data(), (SHARED[0], PORT)) and received(sender))

        begun_ns = SystemClock.now_ns()
        gateway.restore()
        assert gateway.path._engine.health.evidence._delayed_ns > begun_ns
        assert "restored kernel state" not in caplog.text and not received(idle)

        gateway.run(gateway.path.release(keys[2]))
        monkeypatch.setattr(handshake_queue, "RESPONSE_TIMEOUT_S", 0.01)
        assert next_message(idle, INITIATION) and not received(leaving)
    wait_until(
        lambda: gateway.path._path.handshakes.delayed_until_ns() == gateway.path._path.handshakes.delayed_until_ns()
    )
    assert {key: peer.keepalive for key, peer in gateway.peers().items()} == dict.fromkeys(keys[:2] + keys[3:], 25)


def test_a_client_that_connects_while_its_initiation_is_queued_gets_its_keepalive(lone, monkeypatch):
    gateway, client = lone.first, Remote(lone.net.near, keepalive=25)
    gateway.start()
    fix_window(monkeypatch, 0)
    monkeypatch.setattr(handshake_queue, "SENDERS_RESERVE", 0)
    client.come_to(gateway, f"{HOST}:9")
    client.talk_to(lone.net.inside)
    wait_until(lambda: gateway.peers()[client.key].keepalive == 25)
    assert gateway.peers()[client.key].endpoint == f"{HOST}:{LISTENS}"


def test_new_endpoints_wait_while_many_initiations_are_queued_and_departures_do_not(lone, monkeypatch):
    gateway, client, leaving = lone.first, Remote(lone.net.near), some_key()
    gateway.start()
    fix_window(monkeypatch, 0)
    monkeypatch.setattr("raftstore.wireguard.gateway.AT_ONCE", 1)
    client.come_to(gateway)
    gateway.run(gateway.carry(leaving, (client_address(7),)))
    serve_all(gateway, {some_key(): f"{HOST}:9", some_key(): f"{HOST}:10"})
    assert gateway.run(gateway.path.endpoints())[client.key] is None
    client.talk_to(lone.net.inside)
    assert gateway.run(gateway.path.endpoints())[client.key] is None
    gateway.run(gateway.path.release(leaving))
    found = gateway.run(gateway.path.endpoints())
    assert leaving not in found and found[client.key] == f"{HOST}:{LISTENS}"


def test_a_new_process_sends_the_initiations_that_were_queued(lone, monkeypatch):
    gateway = lone.first
    gateway.start()
    with udp(lone.net.near, HOST) as client:
        with monkeypatch.context() as patch:
            fix_window(patch, 0)
            serve_all(gateway, {some_key(): place(client)})
            gateway.restart()
        assert not received(client)
        wait_until(lambda: gateway.restore() or received(client))


def test_a_client_that_answers_late_is_announced_again(lone, monkeypatch):
    """A briefly closed gate has dropped both its handshake initiation and its gratuitous ARP."""
    monkeypatch.setattr(handshake_queue, "AGAIN_AFTER_S", ())
    gateway, client, announced = lone.first, Remote(lone.net.near), []
    gateway.start()
    calls = gateway.path._path.handshakes
    monkeypatch.setattr(calls, "_announce", announced.extend)
    client.come_to(gateway, f"{HOST}:9")
    wait_until(lambda: calls._unanswered)
    client.talk_to(lone.net.inside)
    gateway.run(gateway.path._watch_endpoints())
    assert [peer.key for peer in announced] == [client.key]


def test_in_balanced_mode_the_initiations_for_hints_share_the_window(lone, monkeypatch):
    gateway = lone.first
    gateway.start(mode="balanced")
    gateway.run(gateway.path._installed.poll({}))
    fix_window(monkeypatch, 1)
    monkeypatch.setattr(handshake_queue, "SENDERS_RESERVE", 0)
    first, second = (ClientEntry(some_key(), (client_address(number),), SERVER) for number in range(2))
    gateway.path.clients = {entry.key: entry.pack() for entry in (first, second)}
    side = gateway.path._side
    gateway.run(side.listen())
    with udp(lone.net.near, HOST) as called, udp(lone.net.near, HOST) as waiting:
        gateway.run(side.call(first.key, place(called)))
        wait_until(lambda: gateway.run(side.listen()) and received(called))
        gateway.run(side.call(second.key, place(waiting)))
        wait_until(lambda: gateway.run(side.listen()) and second.key in gateway.path._path.handshakes.waiting)
        assert not received(waiting)
        monkeypatch.setattr(handshake_queue, "RESPONSE_TIMEOUT_S", 0.01)
        assert next_message(waiting, INITIATION)
