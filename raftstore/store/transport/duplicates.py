"""Keeps a second process with a member's id from displacing the one that answers at the member's address.

A copy of a machine has the original's certificate and perhaps its seat, so its hello differs only in the incarnation,
as after a restart. What tells them apart is the member's address. Before a node accepts a connection from a process
that it has not admitted before, it therefore *probes* that address, and asks which process answers there:

| within one ping timeout | that is | the process is |
|---|---|---|
| The same process answers at one of the member's addresses. | a restart, a replaced disk, a new address | admitted |
| Only another one answers. | a copy, or a process that has a successor | refused |
| None answers. | a successor of a hung process, an unreachable address, a copy of a node that is down | admitted |

**Why this is safe.** A refusal grants nothing, and an admission is what would happen without the probe, so no argument
about ownership depends on it. **Why it stops no sole process.** A process is refused only after a different one has
authenticated as the same member, and has answered a probe that began after the first had said hello. Both were running.

**What it cannot see** is the last row. A member of 0.5.0 or older does not know probes, and takes one for a surplus
connection, so it answers only if it has no better connection to this node. Copies therefore stay forbidden.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from raftstore.members import Hello
from raftstore.store.transport.connection import Connection
from raftstore.store.transport.counters import LinkEvent
from raftstore.store.transport.dialer import open_connection, resolve
from raftstore.store.transport.hello import PROBE_GENERATION, Refusal, why_duplicate
from raftstore.store.transport.interfaces import Endpoint
from raftstore.store.transport.sockets import Resolved

if TYPE_CHECKING:
    from raftstore.store.transport.links import PeerLinks

DUPLICATE_SHOWN_S = 900  # how long `raftstore status` reports a second process with a member's id after its refusal


class _Refused(NamedTuple):
    at_ns: int
    detail: str


class Duplicates:
    """The checks of one node. Each belongs to a connection that is still a stranger, so the listener bounds them."""

    def __init__(self, links: PeerLinks) -> None:
        self._links = links
        self._admitted: dict[str, int] = {}  # by member, the incarnation that was admitted last
        self._refused: dict[str, _Refused] = {}  # by member
        self._checks: set[asyncio.Task[None]] = set()

    def is_admitted(self, hello: Hello) -> bool:
        """Return whether this process needs no check, because no other has been admitted since it was."""
        return self._admitted.get(hello.node_id) == hello.incarnation

    def note_admitted(self, hello: Hello) -> None:
        """Record that this process has passed its check, or has answered a dial."""
        self._admitted[hello.node_id] = hello.incarnation

    def keep_only(self, peer_ids: Container[str]) -> None:
        """Forget the nodes that are no longer peers."""
        self._admitted = {peer_id: one for peer_id, one in self._admitted.items() if peer_id in peer_ids}
        self._refused = {peer_id: one for peer_id, one in self._refused.items() if peer_id in peer_ids}

    def recent(self) -> list[str]:
        """Return a sentence for each member whose id a second process has recently claimed."""
        since_ns = self._links.clock.now_ns() - DUPLICATE_SHOWN_S * 10**9
        return [refused.detail for _, refused in sorted(self._refused.items()) if refused.at_ns > since_ns]

    def check(self, connection: Connection, hello: Hello, addresses: Sequence[Endpoint]) -> None:
        """Hold an accepted connection until the probes have decided, and then greet or refuse it."""
        connection.hold()
        task = asyncio.get_running_loop().create_task(self._check(connection, hello, addresses))
        self._checks.add(task)
        task.add_done_callback(self._checks.discard)
        connection.ended.add_done_callback(lambda _: task.cancel())

    async def close(self) -> None:
        """End all checks."""
        for task in self._checks:
            task.cancel()
        await asyncio.gather(*self._checks, return_exceptions=True)

    async def _check(self, connection: Connection, hello: Hello, addresses: Sequence[Endpoint]) -> None:
        links = self._links
        begun_ns = links.clock.now_ns()
        answers = await _Probes(links, hello).run(addresses)
        took_ms = (links.clock.now_ns() - begun_ns) // 1_000_000
        if connection.doomed is not None:
            return
        if refusal := why_duplicate(hello, connection.host, answers):
            self._refuse(connection, hello, refusal)
        elif not answers and took_ms > links.limits.idle_timeout_ms + links.limits.ping_interval_ms:
            connection.close(LinkEvent.HANDSHAKE_TIMEOUT)  # This process was paused, so the silence proves nothing.
        else:
            self.note_admitted(hello)
            connection.greet_now(hello)

    def _refuse(self, connection: Connection, hello: Hello, refusal: Refusal) -> None:
        self._refused[hello.node_id] = _Refused(self._links.clock.now_ns(), refusal.detail)
        self._links.refuse(connection, refusal)


class _Probes:
    """The probes for one claim, to all addresses of the member at once."""

    def __init__(self, links: PeerLinks, claim: Hello) -> None:
        self._links = links
        self._claim = claim
        self._answers: dict[int, Endpoint] = {}  # by incarnation

    async def run(self, addresses: Sequence[Endpoint]) -> dict[int, Endpoint]:
        """Return which incarnations have answered, and where. This ends early if the claimant is among them."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self._links.limits.idle_timeout_ms / 1000) as self._timeout:
                async with asyncio.TaskGroup() as self._tasks:
                    for endpoint in addresses:
                        self._tasks.create_task(self._probe_all(endpoint))
        return self._answers

    async def _probe_all(self, endpoint: Endpoint) -> None:
        with suppress(OSError):
            for address in await resolve(self._links, endpoint):
                self._tasks.create_task(self._probe(endpoint, address))

    async def _probe(self, endpoint: Endpoint, address: Resolved) -> None:
        probe = Connection(self._links, dialed=self._claim.node_id, generation=PROBE_GENERATION)
        try:
            await open_connection(self._links, probe, address)
        except OSError:
            return
        try:
            await asyncio.wait([probe.greeted])
        finally:
            probe.close(LinkEvent.PROBE_ENDED)
        if probe.probed is not None:
            self._answers[probe.probed.incarnation] = endpoint
        if self._claim.incarnation in self._answers and not self._timeout.expired():
            self._timeout.reschedule(0)
