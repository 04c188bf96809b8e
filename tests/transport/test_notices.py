"""What a node logs about links and unauthenticated peers: each problem once, and a bounded number of lines."""

import asyncio
import logging
import socket
from collections.abc import Callable
from typing import Any

import pytest

from raftstore.testing.waiting import until
from raftstore.transport import counters
from raftstore.transport.counters import LINES_MAX, PERIOD_S, LinkEvent, Notices
from tests.support.links import Pki, make, running


class Timers:
    """Replaces the event loop's `call_later`, so that time passes only on demand."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self._waiting: list[tuple[float, Callable[[], None]]] = []

    def later(self, delay_s: float, callback: Callable[[], None]) -> None:
        self._waiting.append((self.now_s + delay_s, callback))

    def pass_time(self, seconds: float) -> None:
        self.now_s += seconds
        due = [callback for when, callback in self._waiting if when <= self.now_s]
        self._waiting = [one for one in self._waiting if one[0] > self.now_s]
        for callback in due:
            callback()


@pytest.fixture
def timers() -> Timers:
    return Timers()


@pytest.fixture
def notices(timers: Timers) -> Notices:
    return Notices(logging.getLogger("test.notices"), timers.later)


def test_unauthenticated_peers_with_many_addresses_do_not_flood_the_log(
    notices: Notices, timers: Timers, caplog: pytest.LogCaptureFixture
) -> None:
    """Each period has a bounded number of lines. Its last line says how many were left out."""
    for second in range(2 * PERIOD_S):
        for number in range(100):
            notices.say(f"connection from 2001:db8::{second:x}:{number:x}", "no answer in time")
        timers.pass_time(1)
    left_out = 100 * PERIOD_S - LINES_MAX
    summary = f"{left_out} more lines like these were suppressed within {PERIOD_S} s"
    assert len(caplog.messages) == 2 * (LINES_MAX + 1)
    assert [line.partition(" (")[0] for line in (caplog.messages[LINES_MAX], caplog.messages[-1])] == [summary] * 2


def test_a_suppressed_message_is_logged_in_the_next_period(
    notices: Notices, timers: Timers, caplog: pytest.LogCaptureFixture
) -> None:
    """A suppressed message is logged as soon as there is room again."""
    for number in range(LINES_MAX):
        notices.say(f"connection from 192.0.2.{number}", "no answer in time")
    notices.say("link to vpn-2", "cannot reach it")
    assert "link to vpn-2: cannot reach it" not in caplog.messages
    timers.pass_time(PERIOD_S)
    notices.say("link to vpn-2", "cannot reach it")
    notices.say("link to vpn-2", "cannot reach it")
    assert caplog.messages.count("link to vpn-2: cannot reach it") == 1


def test_a_quiet_period_ends_without_a_line(notices: Notices, timers: Timers, caplog: pytest.LogCaptureFixture) -> None:
    """If no line was left out, there is no summary."""
    notices.say("link to vpn-2", "cannot reach it")
    timers.pass_time(PERIOD_S)
    assert caplog.messages == ["link to vpn-2: cannot reach it"]


def test_unauthenticated_peers_do_not_hide_the_problems_of_the_node(
    run: Callable[[Callable[[], Any]], None],
    pki: Pki,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Messages about them have their own rate limit. When it is reached, other messages still appear."""
    monkeypatch.setattr(counters, "LINES_MAX", 2)

    async def main() -> None:
        node = make(pki, "b", "b")
        async with running(node):
            for number in range(2, 7):
                source = (f"127.0.0.{number}", 0)
                _, writer = await asyncio.open_connection(*node.bound, local_addr=source)
                writer.write(b"GET / HTTP/1.1\r\n\r\n")
                await until(lambda number=number: node.links.counters[LinkEvent.UNAUTHENTICATED_PEER] == number - 1)
                writer.close()
            assert sum(line.startswith("connection from 127.0.0.") for line in caplog.messages) == 2
            node.links._listener._sockets[0].shutdown(socket.SHUT_RDWR)  # type: ignore[union-attr]
            await until(lambda: node.links.counters[LinkEvent.LISTEN_LOST])
            assert "has failed and is being reopened" in caplog.text

    run(main)
