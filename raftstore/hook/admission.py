"""Decides whether a login may attach at a hook's gateway: the gate must cover its instance, and nobody may deny it.

The hook's word `instances` says where the VPN listens, and whom its files deny. The connect script describes each
login. If it says nothing, only its session id is checked. This module only refuses logins and ends connections, so it
cannot make two owners. Our own scripts from before 0.11.0 describe nothing, so nobody is admitted through them.

**Why an admitted client is behind the gate.** The script takes the places from the running VPN itself. The `attach`
begins only after the gate is on all of them. A device that is recreated later belongs to a new process of the VPN.

**A denial needs a few seconds to spread,** and a client may get in at another gateway meanwhile. That gateway remembers
the credentials of its connections, and detaches those that turn out to be denied.
"""

import asyncio
import contextlib
import logging
from collections.abc import Iterator
from itertools import batched
from typing import NamedTuple

from raftstore.errors import InvalidArgument, RaftstoreError, Rejected
from raftstore.gateway.checks import HealthCheck
from raftstore.gateway.deadline import GateDeadline
from raftstore.gateway.lifecycle import Lifecycle
from raftstore.gateway.loops import COMPARE_S, Loops
from raftstore.gateway.sessions import GatewaySessions
from raftstore.hook.denials import DENIALS, Changes, Denial, Origin, SharedDenials
from raftstore.hook.instances import DENIALS_MAX, Instance, Login, Place, parse_instances, parse_login
from raftstore.hook.places import GatedPlaces
from raftstore.hook.program import HookBusyError, HookError, HookProgram
from raftstore.hook.scripts import HOOK, Age, Copy, copies_beside
from raftstore.node.gateway_api import GatewayApi
from raftstore.protocol.ops import ID_CHARS_MAX, TABLE_VALUE_BYTES_MAX
from raftstore.types import Binding, Reason, Table

INSTANCES_INTERVAL_S = 5.0  # between `instances` calls. A denial is lifted when two in a row have not shown it.
INSTANCES_FALL = 3  # Consecutive calls that fail, or cannot read a file, before the node warns.
COVER_WAIT_S = 5.0  # how long a login waits for the gate at an instance that has just started
UNGATED_SHOWN_S = 600.0  # how long the status names a place for which a login was refused
UNGATED_MAX = 16  # how many such places are remembered
ATTACH_MAX_S = 120.0  # A login that has no session after this long is forgotten.
DETACHES_AT_ONCE = 8  # Further denied clients wait, so that they leave the hook room for moves.
DENIED = "DENIED"  # the detach reason for the connection of a denied client

# The loops' names in the log
INSTANCES = "the VPN's instances"
SCRIPTS = "its scripts"
SHARING = "sharing its denials"
EVICTION = "the clients that are denied"

log = logging.getLogger("raftstore.hook")


class Admitted(NamedTuple):
    """A login that has passed the checks."""

    login: Login
    at_s: float


class Admission:
    """Only the hook's event loop uses it, except where a method says otherwise."""

    def __init__(
        self,
        store: GatewayApi,
        sessions: GatewaySessions,
        loops: Loops,
        program: HookProgram,
        places: GatedPlaces,
        deadline: GateDeadline,
        lifecycle: Lifecycle,
    ) -> None:
        self._store = store
        self._node = store.node
        self._sessions = sessions
        self._loops = loops
        self._program = program
        self._places = places
        self._deadline = deadline
        self._lifecycle = lifecycle
        self._has_instances = False  # whether the program declares that word
        self._copies: list[Copy] = []  # of the packaged scripts. Any thread reads it, so it is only replaced.
        self._has_started_unsafe = False  # whether the hook was too old then to declare its words
        self._output = b""
        self._instances: dict[str, Instance] | None = None
        self._is_readable = HealthCheck(fall=INSTANCES_FALL)
        self._is_shared = HealthCheck(fall=INSTANCES_FALL)
        self._ungated: dict[Place, float] = {}  # when a login was last refused for each
        self._table = Table()
        self._denials = SharedDenials({})
        self._withdrawn: set[Denial] = set()  # by the last answer of the hook
        self._lifted: set[Denial] = set()  # by the last two answers
        self._silent: set[str] = set()  # the gateways that shared no denials at the last look
        self._admitted: dict[tuple[str, Binding], Admitted] = {}
        self._suspects: set[tuple[str, Binding]] = set()  # those of them that are denied now
        self._enforced = self._denials  # the denials for which the suspects were found
        self._warnings: list[str] = []  # It is replaced as a whole, because any thread reads it.

    async def start(self) -> None:
        """Look at the VPN once, and then periodically. Call this before the gate first opens."""
        self._has_instances = self._program.declares("instances")
        self._copies = copies_beside(self._program.path)
        self._has_started_unsafe = any(copy.name == HOOK and copy.age is Age.UNSAFE for copy in self._copies)
        if self._copies:
            self._close_if_unsafe()
            self._loops.repeat(SCRIPTS, self._examine_scripts, INSTANCES_INTERVAL_S)
        if self._has_instances:
            await self._loops.attempt(INSTANCES, self._survey)
            self._loops.repeat(INSTANCES, self._survey, INSTANCES_INTERVAL_S)
            self._loops.repeat(SHARING, self._share, INSTANCES_INTERVAL_S)
            self._loops.repeat(EVICTION, self._evict, COMPARE_S)

    def why_unsafe(self) -> str | None:
        """Return why the VPN must not get any packets, or None."""
        of_instances = (one.why_unsafe for one in (self._instances or {}).values())
        return self._why_scripts_are_unsafe() or next(filter(None, of_instances), None)

    def _why_scripts_are_unsafe(self) -> str | None:
        if unsafe := next((copy for copy in self._copies if copy.age is Age.UNSAFE), None):
            return unsafe.problem() + (". Then restart the node" if self._has_started_unsafe else "")
        return "it has started with a hook from before 0.11.0. Restart the node" if self._has_started_unsafe else None

    def _close_if_unsafe(self) -> None:
        if (why := self.why_unsafe()) and self._lifecycle.may_resign:
            self._lifecycle.give_up(why)  # Only the gate stops the clients that the connect script never sees.

    def warnings(self) -> list[str]:
        """Return what an operator must know. Thread-safe."""
        since_s = self._now_s() - UNGATED_SHOWN_S
        recent = (place for place, at_s in self._ungated.copy().items() if at_s > since_s)
        found = [f"it refuses logins, because {self._why_ungated(p)}" for p in recent if not self._places.covers(p)]
        found += dict.fromkeys(warning for one in (self._instances or {}).values() for warning in one.warnings)
        found += [copy.problem() for copy in self._copies if copy.age is Age.OUTDATED]
        if (why := self._why_scripts_are_unsafe()) and why != self._lifecycle.resignation:
            found.append(why)
        faults = self._is_readable.fault, self._is_shared.fault
        return found + [fault.why for fault in faults if fault] + self._warnings

    def _now_s(self) -> float:
        return self._store.now_ns() / 1e9

    # --- logins -------------------------------------------------------------------------------------------------------
    async def check(self, session_id: str, binding: Binding, description: str) -> None:
        """Raise Rejected unless this login may attach."""
        try:
            login = parse_login(session_id, description)
        except ValueError as problem:
            raise InvalidArgument("login", str(problem)) from None
        if why := await self._why_uncovered(login) or self.why_unsafe():
            raise Rejected(Reason.NOT_GATED, detail=why, session_id=session_id)
        if origin := self._shared().origin_of(login):
            raise Rejected(Reason.ACCESS_DENIED, detail=_denied_in(origin), session_id=session_id)
        if self._has_instances:
            self._admitted[session_id, binding] = Admitted(login, self._now_s())

    async def _why_uncovered(self, login: Login) -> str | None:
        if self._deadline.gate is None:
            return None
        is_new = any(not self._places.covers(place) and place not in self._ungated for place in login.places)
        if is_new and self._has_instances:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(COVER_WAIT_S):
                    await self._loops.once_more(INSTANCES)
        self._ungated = {place: at_s for place, at_s in self._ungated.items() if not self._places.covers(place)}
        for place in sorted(login.places, key=str):
            if not self._places.covers(place):
                if place in self._ungated or len(self._ungated) < UNGATED_MAX:
                    self._ungated[place] = self._now_s()
                return self._why_ungated(place)
        return None

    def _why_ungated(self, place: Place) -> str:
        return f"its VPN uses {place}, which the gate does not cover: {self._places.why_uncovered(place)}"

    # --- asking the hook ----------------------------------------------------------------------------------------------
    async def _examine_scripts(self) -> None:
        self._copies = await asyncio.to_thread(copies_beside, self._program.path)
        self._close_if_unsafe()

    async def _survey(self) -> None:
        try:
            instances = await self._ask()
        except HookBusyError:
            raise
        except HookError as problem:
            self._is_readable.note(f"it cannot tell where its VPN listens, or whom that denies: {problem}")
            raise
        self._is_readable.note(next(_unshared(instances), None))
        self._instances = instances
        self._close_if_unsafe()
        if self._deadline.gate is not None:
            await self._places.extend(self._deadline.gate, {p for one in instances.values() for p in one.places})
        withdrawn = await asyncio.to_thread(self._shared().withdrawn, self._node.node_id, instances)
        self._lifted, self._withdrawn = withdrawn & self._withdrawn, withdrawn
        self._loops.hurry(SHARING)

    async def _ask(self) -> dict[str, Instance]:
        output = await self._program.query("instances")
        if self._instances is not None and output == self._output:
            return self._instances
        try:
            instances = await asyncio.to_thread(parse_instances, output)
        except ValueError as problem:
            raise HookError(f"the hook's `instances` is ignored, because {problem}") from None
        self._output = output
        return instances

    # --- the other gateways -------------------------------------------------------------------------------------------
    def _shared(self) -> SharedDenials:
        table = self._node.table()
        if table is not self._table:
            self._table = table
            entries = {name: value for name, value in table.entries.items() if name.startswith(DENIALS)}
            if entries != self._denials.entries:
                self._denials = SharedDenials(entries)
                self._loops.hurry(SHARING)
        return self._denials

    async def _share(self) -> None:
        me, run, cluster_map = self._node.node_id, self._store.report.published().run, self._node.cluster_map()
        if self._instances is None or not run or cluster_map is None or not self._node.lease_until_ns:
            return
        runs = {me: run} | {node_id: report.run for node_id, report in self._store.reports_of_others().items()}
        shared, instances, lifted = self._shared(), self._instances, self._lifted
        version = self._table.version

        def plan() -> Changes:
            certain = lifted & shared.withdrawn(me, instances)
            return shared.changes(me, instances, lifted=certain, runs=runs, members=cluster_map.node_ids)

        if changes := await asyncio.to_thread(plan):
            await self._write(version, changes)
        else:
            self._is_shared.note(None)
            self._warnings = [*_lacking(await asyncio.to_thread(shared.lacking, me)), *self._unaware(shared, runs)]

    async def _write(self, version: int, changes: Changes) -> None:
        limits = self._store.greatest_table_change()
        at_once = min(limits.changes_max, limits.bytes_max // (ID_CHARS_MAX + TABLE_VALUE_BYTES_MAX))
        try:
            for some in batched(changes.items(), at_once, strict=False):
                version = await self._store.priority_node.change_table(version, dict(some))
        except RaftstoreError as problem:
            if not (isinstance(problem, Rejected) and problem.reason is Reason.VERSION_MISMATCH):
                self._is_shared.note(f"the other gateways may not know whom it denies: {problem}")
                raise
        self._loops.hurry(SHARING)

    def _unaware(self, shared: SharedDenials, runs: dict[str, str]) -> Iterator[str]:
        """Name the gateways that cannot speak for themselves. One that has just started gets another round."""
        silent = {node_id for node_id, run in runs.items() if not shared.is_current(node_id, run)}
        lasting, self._silent = silent & self._silent, silent
        if lasting and shared.has_any(self._node.node_id):
            yield (
                f"the clients that it denies may get in at {' and '.join(sorted(lasting))}. "
                "Copy the packaged scripts again there, and restart the node"
            )

    # --- clients that are already connected ---------------------------------------------------------------------------
    async def _evict(self) -> None:
        shared = self._shared()
        await self._forget_ended()
        if shared is not self._enforced:
            self._enforced, admitted = shared, self._admitted.copy()
            self._suspects = await asyncio.to_thread(
                lambda: {key for key, one in admitted.items() if shared.origin_of(one.login)}
            )
        self._suspects &= self._admitted.keys()
        for some in batched(sorted(self._suspects), DETACHES_AT_ONCE, strict=False):
            await asyncio.gather(*(self._detach(*key) for key in some))

    async def _forget_ended(self) -> None:
        """Look at the logins that have waited longest, and move those that are still connected to the end."""
        now_s = self._now_s()
        while self._admitted:
            key, admitted = next(iter(self._admitted.items()))
            if admitted.at_s > now_s - ATTACH_MAX_S:
                return
            session = await self._sessions.get(key[0])
            self._admitted.pop(key, None)
            if session is not None and (session.owner, session.binding) == (self._node.node_id, key[1]):
                self._admitted[key] = admitted._replace(at_s=now_s)

    async def _detach(self, session_id: str, binding: Binding) -> None:
        session = await self._sessions.get(session_id)
        origin = self._shared().origin_of(self._admitted[session_id, binding].login)
        if origin is None or session is None or session.binding != binding or not self._node.owns(session_id):
            return
        try:
            await self._store.priority_node.detach(session_id, expected_version=session.state_version, reason=DENIED)
        except RaftstoreError as problem:
            log.warning(
                "%s cannot disconnect session %s yet, which is denied: %s", self._node.node_id, session_id, problem
            )
        else:
            log.info("%s has disconnected session %s, because %s", self._node.node_id, session_id, _denied_in(origin))


def _denied_in(origin: Origin) -> str:
    return f"{origin.gateway} denies it in {origin.file}"


def _unshared(instances: dict[str, Instance]) -> Iterator[str]:
    for name, instance in instances.items():
        for file in sorted(instance.unreadable):
            yield (
                f"its hook cannot read {file or f'the configuration of {name}'}, so the other gateways do not learn of "
                "changes to whom that denies. Check that it is complete, has an absolute path, and belongs to root"
            )
        if instance.is_cut_off:
            yield f"{name} has more than {DENIALS_MAX:,} denials, and the other gateways do not learn of the rest"


def _lacking(counts: dict[Origin, int]) -> Iterator[str]:
    for origin, count in sorted(counts.items()):
        denials = "1 denial" if count == 1 else f"{count:,} denials"
        yield (
            f"its files lack {denials} that {origin.gateway} has in {origin.file}, which it enforces anyway. "
            f"Copy that from {origin.gateway}, or lift it there"
        )
