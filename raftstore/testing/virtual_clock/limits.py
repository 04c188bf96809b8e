"""Fails a test that does what the virtual clock cannot follow. It would otherwise hang, or time out at random."""

import socket
import threading
from collections.abc import Generator
from typing import Any, NamedTuple, NoReturn

import pytest

from raftstore.system.threads import NodeThread
from raftstore.testing.virtual_clock.clock import CLOCK

MARKER = "virtual_clock"


class _SharedNodes(NamedTuple):
    """The nodes that a fixture has started."""

    threads: set[NodeThread]
    period: int | None  # of the clock on which they started


class Limits:
    """The patches report to this object from any thread, and pytest calls its hooks."""

    def __init__(self) -> None:
        self._problem: str | None = None  # of the current test
        self._listeners: set[object] = set()  # the ports and paths on which this process has listened
        self._shared: dict[str, _SharedNodes] = {}  # by the name of the fixture

    def refuse(self, what: str) -> NoReturn:
        """Fail the current test, even if the caller is a task or a thread whose errors nobody sees."""
        self._problem = f"{what} Run this test on the real clock, without the marker `{MARKER}`."
        pytest.fail(self._problem)

    def note_listener(self, listener: socket.socket) -> None:
        self._listeners.add(_port_or_path(listener.getsockname()))

    def check_connection(self, connection: socket.socket) -> None:
        """Refuse an event loop's connection to another process, unless a child process keeps the clock from jumping."""
        if connection.type != socket.SOCK_STREAM or CLOCK.children:
            return
        try:
            peer = connection.getpeername()
        except OSError:  # It has already ended.
            return
        if _port_or_path(peer) not in self._listeners:
            self.refuse(f"The server at {peer!r} is in another process, and the virtual clock does not wait for it.")

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef[object]) -> Generator[None, object, object]:
        if fixturedef.scope == "function":
            return (yield)
        before = _node_threads()
        result = yield
        self._shared[fixturedef.argname] = _SharedNodes(_node_threads() - before, CLOCK.period)
        return result

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> Generator[None, object, object]:
        self._problem = None
        result = yield
        for name in getattr(item, "fixturenames", ()):
            shared = self._shared.get(name)
            if shared is not None and shared.period != CLOCK.period and shared.threads & _node_threads():
                pytest.fail(
                    f"The fixture `{name}` has started its nodes on another clock. Tests that share nodes must be in "
                    f"one file in which all tests have the marker `{MARKER}`, or else none of them may have it.",
                    pytrace=False,
                )
        return result

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self) -> Generator[None, object, object]:
        try:
            return (yield)
        finally:
            if self._problem is not None:
                pytest.fail(self._problem, pytrace=False)


def _port_or_path(address: Any) -> object:
    return address[1] if isinstance(address, tuple) else address


def _node_threads() -> set[NodeThread]:
    return {thread for thread in threading.enumerate() if isinstance(thread, NodeThread)}


LIMITS = Limits()
