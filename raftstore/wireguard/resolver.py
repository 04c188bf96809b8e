"""Resolves host names in the background, so that a slow or dead DNS server blocks nothing.

A lookup cannot be canceled, and takes as long as /etc/resolv.conf allows. So each one runs in its own daemon thread,
which does not even delay process exit.
"""

import asyncio
import math
import socket
import threading
import time
from collections.abc import Collection
from dataclasses import dataclass, field
from ipaddress import ip_address

from raftstore.config import Address
from raftstore.system import ip_stack
from raftstore.system.lookups import NAME_SERVER_WAIT_S

LOOKUPS_AT_ONCE = 64  # Other names wait their turn, and their last addresses stay in use.
LOOKUP_EVERY_S = 10.0  # The minimum time from the end of one lookup of a name to the next.
LOOKUPS_PER_S = 50  # started by `refresh`. With more names than fit in `LOOKUP_EVERY_S`, each waits longer.
LOOKUP_WAIT_S = 2.0  # how long a gateway waits in total for the first lookup of a name, if it waits at all
_WAIT_STEP_S = 0.01


@dataclass(slots=True)
class _Name:
    addresses: tuple[ip_stack.Address, ...] = ()  # from the last successful lookup
    problem: str | None = None  # why the last lookup failed
    ended_s: float = -math.inf  # when the last lookup ended
    is_running: bool = False
    asked_s: float = field(default_factory=time.monotonic)  # when it was first requested

    @property
    def is_due(self) -> bool:
        return not self.is_running and time.monotonic() >= self.ended_s + LOOKUP_EVERY_S


class BackgroundResolver:
    """Caches the addresses of requested hosts. Call the methods from the event loop."""

    def __init__(self) -> None:
        self._names: dict[str, _Name] = {}
        self._turns = threading.Semaphore(LOOKUPS_AT_ONCE)
        self._refreshed_s = -math.inf

    def addresses(self, place: Address) -> tuple[ip_stack.Address, ...]:
        """Return the cached addresses, and start a new lookup if they are stale."""
        if place.ip is not None:
            return (place.ip,)
        name = self._names.setdefault(place.host, _Name())
        if name.is_due:
            self._begin(place.host, name)
        return name.addresses

    def known(self, place: Address) -> tuple[ip_stack.Address, ...]:
        """Return the cached addresses. Only a name that has never been requested is looked up."""
        name = self._names.get(place.host)
        return self.addresses(place) if name is None else name.addresses

    def refresh(self) -> None:
        """Look up the stale names again. Call this about once a second.

        The oldest go first, so that names whose lookups hang cannot starve the others.
        """
        if count := int(min(1.0, time.monotonic() - self._refreshed_s) * LOOKUPS_PER_S):
            self._refreshed_s = time.monotonic()
            due = sorted((name.ended_s, host) for host, name in self._names.items() if name.is_due)
            for _, host in due[:count]:
                self._begin(host, self._names[host])

    def _begin(self, host: str, name: _Name) -> None:
        if self._turns.acquire(blocking=False):
            name.is_running = True
            threading.Thread(target=self._look_up, args=(host, name), name="lookup", daemon=True).start()

    async def wait_for(self, places: Collection[Address], *, is_command: bool = False) -> None:
        """Wait until each of these names has been looked up once, or was first requested `LOOKUP_WAIT_S` ago.

        A command waits for `NAME_SERVER_WAIT_S`, because it has no later round in which to use a slow answer.
        """
        wait_s = NAME_SERVER_WAIT_S if is_command else LOOKUP_WAIT_S
        for place in places:
            self.addresses(place)  # Start all lookups now.
        while any(self._is_worth_waiting_for(place, wait_s) for place in places):  # noqa: ASYNC110 - threads end them
            await asyncio.sleep(_WAIT_STEP_S)

    def _is_worth_waiting_for(self, place: Address, wait_s: float) -> bool:
        if self.addresses(place) or self.problem(place):
            return False
        return time.monotonic() < self._names[place.host].asked_s + wait_s

    def problem(self, place: Address) -> str | None:
        """Return why the last lookup of this name failed, or None."""
        name = self._names.get(place.host)
        return None if name is None else name.problem

    def keep_only(self, places: Collection[Address]) -> None:
        """Forget all other names."""
        hosts = {place.host for place in places}
        self._names = {host: name for host, name in self._names.items() if host in hosts}

    def _look_up(self, host: str, name: _Name) -> None:
        try:
            found = [str(place[0]) for *_, place in socket.getaddrinfo(host, None, type=socket.SOCK_DGRAM)]
            name.addresses = tuple(ip_address(text.partition("%")[0]) for text in dict.fromkeys(found))
            name.problem = None
        except OSError as problem:
            name.problem = problem.strerror or str(problem)
        except UnicodeError:
            name.problem = "it is not a valid host name"
        finally:
            name.ended_s = time.monotonic()
            name.is_running = False
            self._turns.release()


async def addresses_of(place: Address) -> tuple[ip_stack.Address, ...]:
    """Resolve one host for a command. The result is empty if that fails, or takes longer than `NAME_SERVER_WAIT_S`."""
    names = BackgroundResolver()
    await names.wait_for([place], is_command=True)
    return names.addresses(place)
