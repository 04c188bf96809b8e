"""Resolves host names for commands and `Client`, so that a slow name server delays a process only once for each name.

A command creates a client for each step, and the page for each poll, so the whole process shares the results. A lookup
cannot be canceled. It runs on a daemon thread, which does not delay the exit, and a late answer serves the next caller.
"""

import asyncio
import functools
import math
import os
import socket
import threading
import time
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

# How long a command or a `Client` waits for a name server, in addition to its timeout. After that the name counts as
# unresolved. The system takes about 5 seconds to skip each silent server.
NAME_SERVER_WAIT_S = 30.0
NAME_FRESH_S = 1.0  # An address that is younger than this is used without a new lookup.
HOST_NAMES_MAX = 256  # Beyond this many names, a process forgets the addresses of the least recently used.

NO_ANSWER = "the name server gave no answer in time"


class HostName:
    """A name and its last known addresses. Any thread's event loop may use it."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.addresses: list[str] = []
        self._problem = NO_ANSWER
        self._lock = threading.Lock()
        self._waiters: set[Future[None]] = set()
        self._started_s: float | None = None  # of the lookup that is running
        self._found_s = -math.inf

    async def resolve(self, wait_s: float = NAME_SERVER_WAIT_S) -> list[str]:
        """Return the addresses, or the last known ones if the lookup fails or takes longer than `wait_s`.

        Raises OSError if there are none.
        """
        if time.monotonic() >= self._found_s + NAME_FRESH_S:
            await self._wait_for_lookup(wait_s)
        if addresses := self.addresses:
            return addresses
        raise OSError(f"{self._name} does not resolve: {self._problem}")

    async def _wait_for_lookup(self, wait_s: float) -> None:
        """Start a lookup unless one is running, and wait for it.

        The time counts from the start of the lookup, so that its callers do not wait one after another.
        """
        ended: Future[None] = Future()
        with self._lock:
            if self._started_s is None:
                threading.Thread(target=self._run, name="raftstore-lookup", daemon=True).start()
                self._started_s = time.monotonic()
            left_s = self._started_s + wait_s - time.monotonic()
            self._waiters.add(ended)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(left_s):
                    await asyncio.wrap_future(ended)
        finally:
            with self._lock:
                self._waiters.discard(ended)

    def _run(self) -> None:
        try:
            self._look_up()
        finally:
            with self._lock:
                self._started_s = None
                waiters, self._waiters = self._waiters, set()
            for waiter in waiters:
                if waiter.set_running_or_notify_cancel():
                    waiter.set_result(None)

    def _look_up(self) -> None:
        try:
            found = socket.getaddrinfo(self._name, None, type=socket.SOCK_STREAM, flags=socket.AI_ADDRCONFIG)
        except UnicodeError:
            self._problem = "it is not a valid host name"
        except OSError as problem:
            # Even "no such name" keeps the addresses, because glibc reports a timeout that way if nsswitch.conf has a
            # source after `dns`. An outdated address is harmless, because TLS proves who answers there.
            self._problem = problem.strerror or str(problem)
        else:
            self.addresses = [_with_scope(address) for *_, address in found]
            self._found_s = time.monotonic()


def _with_scope(address: tuple[Any, ...]) -> str:
    """Return a socket address's host, with its scope if it has one.

    A link-local IPv6 address is useless without its interface.
    """
    match address:
        case host, _port, _flow, scope if scope:
            return f"{host}%{scope}"
        case _:
            return str(address[0])


@functools.lru_cache(HOST_NAMES_MAX)
def host_name(name: str) -> HostName:
    """Return this process's object for a name."""
    return HostName(name)


os.register_at_fork(after_in_child=host_name.cache_clear)  # A child lacks the threads of running lookups.
