"""Keeps a second process with a member's id from displacing the one that answers at the member's address.

A copy of a machine has the original's certificate and perhaps its seat, so its hello differs only in the incarnation,
as after a restart. What tells them apart is the member's address. Before a node accepts a connection from a process
that it has not admitted before, it therefore *probes* that address, and asks which process answers there:

| within one ping timeout | that is | the process is |
|---|---|---|
| The same process answers there. | a restart, a replaced disk, a new address | admitted |
| Only another one answers. | a copy, or a process that has a successor | refused (members/rivals.py) |
| None answers. | a successor of a hung process, an unreachable address, a copy of a node that is down | admitted |

The address in the cluster map decides if a process answers there, and otherwise the one in `cluster.conf`. That file
may still name the machine from which the member has moved. A host name is resolved anew for the same reason, and the
timeout starts after that.

A slow name server or a busy machine can make a check take longer than the claimant waits. The check therefore outlives
its connection, and the claimant's next attempt gets the result.

**Why this is safe.** A refusal grants nothing, and an admission is what would happen without the probe, so no argument
about ownership depends on it. **Why it stops no sole process.** A process is refused only after a different one has
authenticated as the same member, and has answered a probe that began after the first had said hello. Both were running.

**What it cannot see** is the last row. Copies therefore stay forbidden.
"""

import asyncio
from collections.abc import Awaitable, Container, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from raftstore.members import Hello
from raftstore.system.tasks import TaskSet
from raftstore.transport.connection import Connection
from raftstore.transport.counters import LinkEvent
from raftstore.transport.dialer import may_dial, open_connection
from raftstore.transport.hello import PROBE_GENERATION, Answer, Answers, why_duplicate
from raftstore.transport.interfaces import Endpoint
from raftstore.transport.sockets import Resolved, connect

if TYPE_CHECKING:
    from raftstore.transport.links import PeerLinks

DUPLICATE_SHOWN_S = 900  # how long `raftstore status` reports a second process with a member's id after its refusal
CHECKS_MAX = 128  # how many processes are checked at once. Another one is disconnected (ACCEPT_LIMIT), and dials again.
RESULT_KEPT_S = 60  # how long the result of a check waits for the claimant's next attempt. A later one is checked anew.


class _Result(NamedTuple):
    """What the probes for one claim have found."""

    answers: Answers  # at the first address that was not silent
    elsewhere: Answer | None = None  # the claimant's answer at a later address, if it is not among those


class _Refused(NamedTuple):
    at_ns: int
    detail: str


class _Claim(NamedTuple):
    """A connection whose hello waits for a check."""

    connection: Connection
    hello: Hello


class _Check:
    """The check of one process. `claim` is its latest attempt to connect."""

    def __init__(self, claim: _Claim) -> None:
        self.claim = claim
        self._renewed = asyncio.Event()

    def renew(self, claim: _Claim) -> None:
        """Take another attempt, and close the earlier one. Their hellos may have overtaken each other."""
        earlier, self.claim = sorted((self.claim, claim), key=lambda one: one.hello.generation)
        earlier.connection.close(LinkEvent.SUPERSEDED)
        self._renewed.set()

    async def wait_for_claimant(self) -> None:
        """Wait until the process has an open connection, for at most `RESULT_KEPT_S`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(RESULT_KEPT_S):
                while self.claim.connection.doomed is not None:
                    self._renewed.clear()
                    await self._renewed.wait()


class Duplicates:
    """The checks of one node."""

    def __init__(self, links: PeerLinks) -> None:
        self._links = links
        self._admitted: dict[str, int] = {}  # by member, the incarnation that was admitted last
        self._refused: dict[str, _Refused] = {}  # by member
        self._checks: dict[tuple[str, int], _Check] = {}  # by member and incarnation
        self._tasks = TaskSet()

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
        claim = _Claim(connection, hello)
        process = (hello.node_id, hello.incarnation)
        if check := self._checks.get(process):
            check.renew(claim)
        elif len(self._checks) >= CHECKS_MAX:
            connection.close(LinkEvent.ACCEPT_LIMIT)
        else:
            check = self._checks[process] = _Check(claim)
            self._tasks.start(self._run(check, addresses))

    async def close(self) -> None:
        """End all checks."""
        await self._tasks.cancel()

    async def _run(self, check: _Check, addresses: Sequence[Endpoint]) -> None:
        hello = check.claim.hello
        try:
            result = await _who_answers(self._links, hello, addresses)
            if result is not None and hello.incarnation in result.answers:
                self.note_admitted(hello)  # This result does not expire.
            current = self._links.current.get(hello.node_id)
            await check.wait_for_claimant()
        finally:
            del self._checks[hello.node_id, hello.incarnation]
        is_outdated = self._links.current.get(hello.node_id) not in (None, current)  # The original may be back.
        if result is None or is_outdated:
            check.claim.connection.close(LinkEvent.HANDSHAKE_TIMEOUT)
        elif check.claim.connection.doomed is None:
            self._decide(*check.claim, result)

    def _decide(self, connection: Connection, hello: Hello, result: _Result) -> None:
        if refusal := why_duplicate(hello, connection.host, self._links.local.known(), *result):
            self._refused[hello.node_id] = _Refused(self._links.clock.now_ns(), refusal.detail)
            self._links.refuse(connection, refusal)
        else:
            self.note_admitted(hello)
            connection.greet_now(hello)


async def answers_probe(links: PeerLinks, process: Hello, addresses: Sequence[Endpoint]) -> bool:
    """Return whether this process accepts a new connection from this node at one of these addresses."""
    result = await _who_answers(links, process, addresses)
    return result is not None and (process.incarnation in result.answers or result.elsewhere is not None)


async def _who_answers(links: PeerLinks, claim: Hello, addresses: Sequence[Endpoint]) -> _Result | None:
    """Probe all addresses at once, until the claimant has answered. Returns None if a silence has proved nothing."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(_Probes(links, claim, one).run()) for one in addresses if may_dial(links, one)]
        result = await _result_of(tasks, claim)
        for task in tasks:
            task.cancel()
    return result


async def _result_of(probes: Sequence[Awaitable[Answers | None]], claim: Hello) -> _Result | None:
    """Wait for the probes in the order of their addresses."""
    first: Answers = {}
    for probe in probes:
        answers = await probe
        if answers is None:
            return None
        if claim.incarnation in answers:
            return _Result(first, answers[claim.incarnation]) if first else _Result(answers)
        first = first or answers
    return _Result(first)


class _Probes:
    """The probes for one claim at one address of the member. There are several if its name has several IP addresses."""

    def __init__(self, links: PeerLinks, claim: Hello, endpoint: Endpoint) -> None:
        self._links = links
        self._claim = claim
        self._endpoint = endpoint
        self._answers: dict[int, Answer] = {}

    async def run(self) -> Answers | None:
        """Return which incarnations have answered. This ends early if the claimant is among them.

        Returns None if it is not, and this process was paused for half a timeout. Silence then proves nothing.
        """
        links, limits = self._links, self._links.limits
        paused_ms = links.paused_ms()
        try:
            resolved = await links.resolver.resolve(self._endpoint, limits.probe_lookup_ms / 1000)
        except OSError:
            return self._unless_paused(paused_ms, limits.probe_lookup_ms)
        paused_ms = links.paused_ms()
        with suppress(TimeoutError):
            async with asyncio.timeout(limits.idle_timeout_ms / 1000) as self._timeout, asyncio.TaskGroup() as group:
                for address in resolved:
                    group.create_task(self._probe(address))
        if self._claim.incarnation in self._answers:
            return self._answers
        return self._unless_paused(paused_ms, limits.idle_timeout_ms)

    def _unless_paused(self, paused_before_ms: int, timeout_ms: int) -> Answers | None:
        was_paused = self._links.paused_ms() - paused_before_ms > timeout_ms / 2
        return None if was_paused else self._answers

    async def _probe(self, address: Resolved) -> None:
        probe = Connection(self._links, dialed=self._claim.node_id, generation=PROBE_GENERATION)
        try:
            sock = await connect(address, self._links.limits.handshake_timeout_ms / 1000)
            await open_connection(self._links, probe, sock)
        except OSError:
            return
        try:
            await asyncio.wait([probe.greeted])
        finally:
            probe.close(LinkEvent.PROBE_ENDED)
        if probe.probed is not None:
            self._answers[probe.probed.incarnation] = Answer(str(self._endpoint), probe.probed)
        if self._claim.incarnation in self._answers and not self._timeout.expired():
            self._timeout.reschedule(0)
