"""Reads that wait for their index, the watchdog, and the bridge between loops."""

import asyncio
import threading
from typing import Any

import pytest

from raftstore.config import Address
from raftstore.core import peer_exchange
from raftstore.core.core import addresses_of
from raftstore.core.peer_exchange import ReadRequests
from raftstore.node.bridge import Bridge, Inbox
from raftstore.node.environment import Watchdog
from tests.support.node_parts import MS, FakeClock

# --- linearizable reads


class Readers:
    """Readers with names, and the answer that each got."""

    def __init__(self) -> None:
        self.it = ReadRequests(7)
        self.told: list[tuple[str, bool]] = []

    def add(self, name: str) -> None:
        self.it.add(lambda good: self.told.append((name, good)))


def test_reads_that_arrive_together_share_one_request() -> None:
    """Reads that come later need another request, because the index of the first may be older than they are."""
    readers = Readers()
    readers.add("a"), readers.add("b")
    first = readers.it.ask()
    readers.add("c")
    assert readers.it.waits_to_ask
    second = readers.it.ask()
    readers.it.answered(first, 5, applied=5)
    assert readers.told == [("a", True), ("b", True)]
    readers.it.answered(second, None, applied=5)
    assert readers.told[2:] == [("c", False)]


def test_a_read_waits_until_its_index_is_applied() -> None:
    """The read gets its answer with exactly that entry."""
    readers = Readers()
    for name, index in (("late", 9), ("soon", 7)):
        readers.add(name)
        readers.it.answered(readers.it.ask(), index, applied=5)
    readers.it.applied(6)
    assert readers.told == []
    readers.it.applied(7)
    assert readers.told == [("soon", True)]
    readers.it.applied(100)
    assert readers.told == [("soon", True), ("late", True)]


def test_an_answer_to_a_former_process_is_no_answer() -> None:
    """Its index may be too old. The numbers of two processes differ, so it answers no read of this one."""
    former = ReadRequests(11)
    readers = Readers()
    readers.add("a")
    asked = readers.it.ask()
    for _ in range(3):
        readers.it.answered(former.ask(), 5, applied=5)
    assert readers.told == []
    readers.it.answered(asked, 5, applied=5)
    assert readers.told == [("a", True)]
    assert asked < 1 << 64


def test_an_answer_counts_once_and_only_for_what_was_asked() -> None:
    """An unknown number answers nobody, and neither does a repeated answer or one of a lost leader."""
    readers = Readers()
    readers.add("a")
    number = readers.it.ask()
    readers.it.answered(number + 1, 1, applied=5)
    assert readers.told == []
    readers.it.leader_changed()
    assert readers.told == [("a", False)]
    readers.it.answered(number, 1, applied=5)
    assert len(readers.told) == 1


def test_a_confirmed_index_outlives_its_leader() -> None:
    """When the leader changes, only requests without an answer fail."""
    readers = Readers()
    readers.add("a")
    readers.it.answered(readers.it.ask(), 9, applied=5)
    readers.it.leader_changed()
    readers.it.applied(9)
    assert readers.told == [("a", True)]


def test_readers_are_bounded_and_all_fail_at_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """The bound counts reads in every stage, and each gets one answer."""
    monkeypatch.setattr(peer_exchange, "READS_WAITING_MAX", 3)
    readers = Readers()
    readers.add("applied")
    readers.it.answered(readers.it.ask(), 9, applied=5)
    readers.add("asked")
    readers.it.ask()
    assert not readers.it.is_full
    readers.add("fresh")
    assert readers.it.is_full
    readers.it.fail_all()
    assert sorted(readers.told) == [("applied", False), ("asked", False), ("fresh", False)]
    assert not readers.it.is_full


# --- the watchdog


def test_the_watchdog_tells_of_each_stall_once() -> None:
    """It reports a stall once it lasts longer than the bound, and then only the next one."""
    clock, stalls = FakeClock(), []
    pulse_ns = clock.ns
    watchdog = Watchdog(clock=clock, stall_max_ms=100, last_pulse_ns=lambda: pulse_ns, on_stall=stalls.append)
    clock.pass_ms(100)
    watchdog.look()
    assert stalls == []
    clock.pass_ms(1)
    watchdog.look()
    clock.pass_ms(500)
    watchdog.look()
    assert stalls == [101]
    pulse_ns = clock.ns
    watchdog.look()
    clock.ns += 101 * MS
    watchdog.look()
    assert stalls == [101, 101]


def test_the_watchdog_looks_from_a_thread_of_its_own() -> None:
    """It works while the loop's thread stands still, and ends on request."""
    told = threading.Event()
    watchdog = Watchdog(
        clock=FakeClock(), stall_max_ms=4, last_pulse_ns=lambda: 0, on_stall=lambda stalled_ms: told.set()
    )
    watchdog.start()
    assert told.wait(10)
    watchdog.stop()
    watchdog._thread.join(10)
    assert not watchdog._thread.is_alive()


# --- the bridge


class CountingLoop:
    """An event loop that runs its callbacks only when the test says so, and counts how often it is woken."""

    def __init__(self) -> None:
        self.waiting: list[Any] = []
        self.wakes = 0
        self.closed = False

    def call_soon_threadsafe(self, callback: Any, *args: Any) -> None:
        if self.closed:
            raise RuntimeError("Event loop is closed")
        self.wakes += 1
        self.waiting.append((callback, args))

    call_soon = call_soon_threadsafe

    def run(self) -> None:
        waiting, self.waiting = self.waiting, []
        for callback, args in waiting:
            callback(*args)


def test_requests_cross_together_and_in_order() -> None:
    """Requests that gather wake the loop once. After each group the inbox reports its end."""
    loop: Any = CountingLoop()
    done: list[int] = []
    inbox = Inbox(loop, lambda: done.append(-1))
    for i in range(3):
        inbox.post(lambda i=i: done.append(i))
    assert loop.wakes == 1 and done == []
    loop.run()
    inbox.post(lambda: done.append(3))
    loop.run()
    assert done == [0, 1, 2, -1, 3, -1] and loop.wakes == 2


def test_a_request_that_raises_does_not_hold_up_the_others() -> None:
    """The loop gets the error, and the requests behind it still run."""
    loop: Any = CountingLoop()
    done: list[str] = []
    inbox = Inbox(loop, lambda: done.append("end"))
    inbox.post(lambda: 1 // 0)
    inbox.post(lambda: done.append("behind"))
    with pytest.raises(ZeroDivisionError):
        loop.run()
    loop.run()
    assert done == ["end", "behind", "end"]


def test_everyone_hears_that_the_node_s_loop_is_closed() -> None:
    """Every caller gets the error, so that nobody waits for a loop that has ended."""
    loop: Any = CountingLoop()
    loop.closed = True
    inbox = Inbox(loop, lambda: None)
    for _ in range(2):
        with pytest.raises(RuntimeError, match="closed"):
            inbox.post(lambda: None)


def test_answers_cross_together_and_skip_who_has_left() -> None:
    """Answers that gather wake the caller's loop once. Cancelled futures get none."""

    async def main() -> None:
        loop = asyncio.get_running_loop()
        node_loop: Any = CountingLoop()
        caller_loop: Any = CountingLoop()
        bridge = Bridge(node_loop, None, lambda: None)
        waits, left = loop.create_future(), loop.create_future()
        left.cancel()
        bridge._answer(caller_loop, left, 1)
        bridge._answer(caller_loop, waits, 2)
        node_loop.run()
        assert not waits.done() and caller_loop.wakes == 1
        caller_loop.run()
        assert await waits == 2

    asyncio.run(main())


def test_a_caller_s_loop_that_was_closed_costs_the_node_nothing() -> None:
    """The node drops the answers for it."""

    async def main() -> None:
        node_loop: Any = CountingLoop()
        caller_loop: Any = CountingLoop()
        caller_loop.closed = True
        bridge = Bridge(node_loop, None, lambda: None)
        for _ in range(2):
            bridge._answer(caller_loop, asyncio.get_running_loop().create_future(), 1)
            node_loop.run()

    asyncio.run(main())


# --- the addresses of members


def test_an_address_is_tried_once_and_a_text_that_is_none_is_left_out(caplog: pytest.LogCaptureFixture) -> None:
    """The log names the text that cannot be used."""
    found = addresses_of("vpn-1", "10.0.0.1:7400", "nowhere", "vpn-1.example:7400", "10.0.0.1:7400")
    assert found == (Address("10.0.0.1", 7400), Address("vpn-1.example", 7400))
    assert "the address 'nowhere' of vpn-1 cannot be used, because the host or the port is missing" in caplog.text
