"""Watches the VPN behind a hook, and corrects what its scripts have missed. `comparison.py` and `logins.py` find that.

**Why no correction makes two owners.** None of them grants a session or moves the gate. A `release` only stops packets,
and so does the detach for two connections, which releases first. `absent.py` has the argument for a session
without a client. `acquire` runs as for an arrival: under the session's lock, and only while `owns` is true.

**If the list is wrong,** clients are disconnected, and log in again. If it fails, even on all gateways at once, they
serve as they would without a list, and warn. A `release` that finds a connection may also abort a login of that name.
"""

import asyncio
import logging
import math
import os
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Set
from itertools import islice
from typing import NamedTuple

from raftstore.errors import RaftstoreError, Rejected, Unavailable
from raftstore.gateway.checks import Fault, HealthCheck
from raftstore.gateway.loops import COMPARE_S, Loops
from raftstore.gateway.sessions import GatewaySessions
from raftstore.hook.absent import NO_CLIENT, AbsentClients
from raftstore.hook.admission import INSTANCES
from raftstore.hook.comparison import (
    NOTHING,
    Connections,
    Difference,
    Kind,
    Survey,
    compare,
    parse_list,
    with_known_names,
)
from raftstore.hook.logins import Login, Logins
from raftstore.hook.program import HookBusyError, HookError, HookProgram, HookReasonError
from raftstore.node.gateway_api import GatewayApi
from raftstore.status import GatewayStatus
from raftstore.system.log_fields import about
from raftstore.types import Reason, Session

CHECK_INTERVAL_S = 10.0  # between `check` calls, each of which may add lines to the VPN's log
CHECK_FALL = 2  # Consecutive failures of `check` or `list` before the node warns.
LIST_INTERVAL_S = 10.0  # between `list` calls, and so the least time for which a difference has lasted
LIST_YIELDS_MAX = 15  # If so many lists in a row give way to releases, the node warns.
ARRIVAL_WAIT_S = 120.0  # how long a session that has arrived waits for its client before it is detached
REPLACE_MAX_S = 7.0  # how long a VPN may take to end an earlier connection. Then all of that client's are released.
CORRECTIONS_AT_ONCE = 8  # Further corrections queue, so that they leave the hook room for moves.
INCIDENT_SHOWN_S = 600.0  # how long the status names a client that the VPN should not have served
INCIDENTS_SHOWN_MAX = 3  # The status names so many of these clients, the latest first. The log has all.
UNASKED_MAX = 32  # The hook learns of so many such connections in one list. The others are only released.
TWO_CONNECTIONS = "TWO_CONNECTIONS"  # the detach reason for a session that has kept several connections
NO_VERDICT_FROM = 126  # From this exit status on, a shell reports a program that was killed or could not start.
VPN = "the VPN"  # the name in the log of the loop that calls `check`
CORRECTORS = [f"corrector {number}" for number in range(CORRECTIONS_AT_ONCE)]  # their loops' names in the log
DEPARTURES = "the clients that have left"
VPN_ADVICE = (
    "Check that the VPN is running, and that no other program holds its management socket. "
    "The node's log has the hook's messages"
)
STRAY_ADVICE = (
    "Its connect script has most likely not called `raftstore session attach`. "
    "OpenVPN runs only the last `client-connect` line, so chain your own script"
)
RENAMED_ADVICE = (
    "Other gateways do not know its new name. "
    "Do not combine OpenVPN's `override-username` with `username-as-common-name`"
)

log = logging.getLogger("raftstore.hook")


class Incident(NamedTuple):
    """A client that the VPN should not have served, or that cannot be released."""

    warning: str
    at_s: float


class VpnWatch:
    """Calls the hook's optional words. Only the hook's event loop uses it, except where a method says otherwise."""

    def __init__(
        self,
        store: GatewayApi,
        sessions: GatewaySessions,
        loops: Loops,
        program: HookProgram,
        absent: AbsentClients,
        unsettled: Callable[[], Awaitable[Set[str]]],
        settle_absent: Callable[[str, bool], Awaitable[None]],
    ) -> None:
        """`unsettled` returns the sessions that the hook is acquiring, releasing, or keeping through an outage.

        `settle_absent` gets a session that was detached for NO_CLIENT, and whether its client is certainly gone.
        """
        self._store = store
        self._node = store.node
        self._sessions = sessions
        self._loops = loops
        self._program = program
        self._absent = absent
        self._unsettled = unsettled
        self._settle_absent = settle_absent
        self._arrived_s: dict[str, float] = {}  # when each session arrived whose client has not been listed since
        self._replaced_s: dict[str, float] = {}  # when a binding was last replaced whose login may still be pending
        self._has_reason = False  # whether the last failed `check` has printed why
        self._check = HealthCheck(fall=CHECK_FALL)
        self._verdicts = HealthCheck(fall=CHECK_FALL)  # only of the failures that prove a fault of the VPN
        self._check_status: int | None = None  # the exit status of the last `check`, if it had one
        self._is_checked = False  # whether the last turn of `check` has ended with a verdict
        self.has_check = False
        self._list_answers = HealthCheck(fall=CHECK_FALL)
        self._list_is_valid = HealthCheck(fall=CHECK_FALL)
        self._list_has_turn = HealthCheck(fall=LIST_YIELDS_MAX)
        self._has_list = False
        self._survey = NOTHING
        self._logins = Logins()
        self._renamed: Mapping[str, str] = {}  # the session id that each renamed connection has logged in with
        self._listed_s = 0.0  # when the list of that survey was requested
        self._due: deque[Difference] = deque()  # according to that survey
        self._departed: deque[Difference] = deque()  # These wait for releases, and must not hold up the others.
        self._tried_s: dict[str, float] = {}  # when the last correction began, for each name that still differs
        self._incidents: dict[str, Incident] = {}  # by name. It is replaced as a whole, because any thread reads it.

    def start(self) -> None:
        """Start calling the words that the program declares."""
        if self._program.declares("check"):
            self.has_check = True
            self._loops.repeat(VPN, self._check_vpn, CHECK_INTERVAL_S)
        if self._program.declares("list"):
            self._has_list = True
            self._loops.repeat("the list of the VPN's connections", self._compare, LIST_INTERVAL_S)
            for name in CORRECTORS:
                self._loops.repeat(name, self._correct_due, LIST_INTERVAL_S)
            self._loops.repeat(DEPARTURES, self._clear_departed, COMPARE_S)

    @property
    def fault(self) -> Fault | None:
        """Why the VPN serves no new client, if `check` has proven that."""
        return self._verdicts.fault

    @property
    def is_down(self) -> bool:
        """Whether the VPN has stopped or hangs, so that its clients get nothing either."""
        return self.fault is not None and self._check_status == os.EX_UNAVAILABLE

    async def examine(self) -> bool:
        """Call `check` again now. Returns False if that was inconclusive."""
        if not self.has_check:
            return True
        await self._loops.once_more(VPN)
        return self._is_checked and not self._verdicts.is_unsure

    def note_arrival(self, session_id: str) -> None:
        """Give the client of a session that has arrived time to follow."""
        if self._has_list:
            self._arrived_s[session_id] = self._now_s()

    def expect_connection(self, session: Session) -> None:
        """Record that the VPN may admit a client for this binding."""
        if self._has_list and session.binding is not None:
            self._logins.note(Login(session.session_id, session.binding.transport_id))

    def note_replaced(self, session_id: str) -> None:
        """Remember that the login of an earlier binding may still be about to get in."""
        if self._has_list:
            self._replaced_s[session_id] = self._now_s()

    def has_no_earlier_login(self, session_id: str) -> bool:
        """Return whether the lists prove that no pending login has attached this session, except its last binding's."""
        return self._has_list and session_id not in self._replaced_s

    def connections_of(self, session_id: str) -> list[str]:
        """Return the connections that the last list has shown for this id, whatever they are called now."""
        return sorted(self._survey.connections.up.get(session_id, ()))

    def status(self) -> GatewayStatus:
        """Return whether the VPN answers. Thread-safe."""
        fault = self._check.fault or self._list_answers.fault
        return {} if fault is None else {"vpn_problem": fault.why}

    def warnings(self) -> list[str]:
        """Return what an operator must know. Thread-safe."""
        since_s = self._now_s() - INCIDENT_SHOWN_S
        found = [incident.warning for incident in self._incidents.values() if incident.at_s > since_s]
        if (fault := self._check.fault) and self._has_reason and self._check_status != os.EX_TEMPFAIL:
            found.append(f"its VPN cannot serve clients: {fault.why}")
        elif fault:
            why = fault.why
            found.append(f"its hook cannot reach the VPN, so no client here can be moved or ended: {why}. {VPN_ADVICE}")
        elif fault := self._list_answers.fault or self._list_is_valid.fault or self._list_has_turn.fault:
            found.append(f"it cannot compare the VPN's clients with its sessions: {fault.why}. {VPN_ADVICE}")
        return found

    def _now_s(self) -> float:
        return self._store.now_ns() / 1e9

    # --- asking the VPN. After a failure, `Loops` logs the error and retries sooner. ----------------------------------
    async def _check_vpn(self) -> None:
        async with self._program.query_lock:
            self._is_checked = False
            if self._program.is_running and not self._program.has_failed and not self._check.failures:
                return  # The VPN may accept only one caller at a time, and a release must not wait for a check.
            try:
                await self._program.check()
            except HookError as problem:
                self._has_reason = isinstance(problem, HookReasonError)
                self._note_check(problem.exit_status, str(problem))
                raise
        self._note_check(0, None)

    def _note_check(self, status: int | None, problem: str | None) -> None:
        """Record a check. A timeout proves nothing, because the machine or the VPN may only be busy."""
        self._check.note(problem)
        self._check_status = status
        self._is_checked = status is not None and 0 <= status < NO_VERDICT_FROM
        is_fault = self._is_checked and status not in (0, os.EX_TEMPFAIL)
        cause = problem if self._has_reason else f"its VPN fails its check: {problem}"
        self._verdicts.note(cause if is_fault else None)

    async def _list(self) -> Connections:
        begun_s = self._now_s()
        try:
            output = await self._program.query("list")
        except HookError as problem:
            check = self._list_has_turn if isinstance(problem, HookBusyError) else self._list_answers
            check.note(str(problem))
            raise
        self._list_has_turn.note(None)
        self._list_answers.note(None)
        try:
            connections = await asyncio.to_thread(parse_list, output)
        except ValueError as problem:
            why = f"the hook's list is ignored, because {problem}"
            self._list_is_valid.note(why)
            raise HookError(why) from None
        self._list_is_valid.note(None)
        self._replaced_s = {
            name: at_s for name, at_s in self._replaced_s.items() if at_s >= begun_s or name in connections.logging_in
        }
        return connections

    async def _compare(self) -> None:
        self._due.clear()  # The new list must confirm what is left.
        self._departed.clear()
        listed_s = self._now_s()
        connections = with_known_names(self._survey.connections, await self._list())
        attached = await self._store.attached_here()
        held = set(self._store.held())  # first, so that `unsettled` knows of each session that is missing here
        survey = Survey(connections, attached, held, await self._unsettled(), self._awaited(connections, listed_s))
        previous = self._survey
        differences, findings = await asyncio.to_thread(
            lambda: (compare(previous, survey), self._logins.review(survey))
        )
        self._survey = survey
        self._renamed = findings.renamed
        self._listed_s = listed_s
        self._tried_s = {one.name: self._tried_s[one.name] for one in differences if one.name in self._tried_s}
        # A correction that keeps failing must not hold up the others.
        for difference in sorted(differences, key=lambda one: self._tried_s.get(one.name, -math.inf)):
            (self._departed if difference.kind is Kind.DEPARTED else self._due).append(difference)
        for name in (*CORRECTORS, DEPARTURES):
            self._loops.hurry(name)
        if findings.unasked and self._program.declares("unasked"):
            await self._tell_of_unasked(dict(islice(findings.unasked.items(), UNASKED_MAX)))

    async def _tell_of_unasked(self, names: Mapping[str, str]) -> None:
        """Let the hook send these connections away, and decide whether their instances are still safe."""
        for name in dict.fromkeys(names.values()):
            self._report(name, f"its VPN has admitted {name!r} without asking. {STRAY_ADVICE}")
        try:
            await self._program.call("unasked", {"connections": list(names)})
        except HookError as problem:
            log.warning("%s cannot send away the clients that have not asked: %s", self._node.node_id, problem)
        self._loops.hurry(INSTANCES)

    def _awaited(self, connections: Connections, listed_s: float) -> set[str]:
        """Return the sessions that still wait for their clients, and forget the other arrivals."""
        since_s = self._now_s() - ARRIVAL_WAIT_S
        self._arrived_s = {
            name: at_s
            for name, at_s in self._arrived_s.items()
            if at_s > listed_s or (at_s > since_s and name not in connections.up)
        }
        return set(self._arrived_s)

    # --- corrections. One that fails is repeated after the next list. -------------------------------------------------
    async def _correct_due(self) -> None:
        while self._due:
            await self._correct(self._due.popleft(), self._survey)
            await asyncio.sleep(0)  # Thousands may turn out to need no waiting.

    async def _clear_departed(self) -> None:
        """Detach a few sessions without clients, and release them. So this goes at the pace of the hook."""
        await self._release_absent()
        while self._departed and (room := self._absent.room()):
            some = [self._departed.popleft() for _ in range(min(room, len(self._departed)))]
            await asyncio.gather(*(self._correct(difference, self._survey) for difference in some))
            await self._release_absent()

    async def _release_absent(self) -> None:
        """A hook may ignore `spare_logins`, so a release needs a list that is newer than the detach."""
        if not (names := self._absent.unreleased()) or not self._node.lease_until_ns:
            return
        try:
            listed = with_known_names(self._survey.connections, await self._list())
        except HookError:
            await self._settle(names, gone=set())
            raise
        await self._settle(names, gone={name for name in names if name not in listed.up} - listed.logging_in)

    async def _settle(self, names: list[str], gone: Set[str]) -> None:
        """Go one by one, because a VPN may answer one caller at a time, and the release for a move must not wait."""
        error: RaftstoreError | None = None
        for name in names:
            if error is not None:  # The hook may hang, so this one is attached again, and goes first the next time.
                self._tried_s.pop(name, None)
            try:
                await self._settle_absent(name, name in gone and error is None)
            except RaftstoreError as problem:
                error = error or problem
        if error is not None:
            raise error

    async def _correct(self, difference: Difference, survey: Survey) -> None:
        kind, name = difference
        tried_s = self._tried_s.get(name)
        if kind is Kind.DOUBLED and tried_s is not None and self._listed_s < tried_s + REPLACE_MAX_S:
            return
        self._tried_s[name] = self._now_s()
        try:
            if kind is Kind.STRAY:
                await self._release_stray(name, survey)
            elif kind is Kind.DEPARTED:
                await self._detach(name, survey, NO_CLIENT)
            elif kind is Kind.REPLACED or tried_s is None:
                await self._end_earlier_connections(name, survey)
            elif await self._detach(name, survey, TWO_CONNECTIONS):
                advice = "The VPN or its hook must end the earlier connection at a second login"
                self._report(
                    name, f"it has released {name!r}, because the VPN kept several connections of it. {advice}"
                )
        except Rejected:
            pass  # The session has changed meanwhile.
        except RaftstoreError as problem:
            if isinstance(problem, Unavailable) and problem.reason is Reason.NOT_RELEASED:
                self._report(name, f"session {name!r} does not match the VPN, and cannot be detached: {problem}")
            else:
                log.warning("%s cannot correct %r yet: %s", self._node.node_id, name, problem, extra=about(name))

    async def _release_stray(self, name: str, survey: Survey) -> None:
        async with self._sessions.lock(name):
            if self._node.owns(name):
                return
            connections = sorted(survey.connections.up[name])
            session_id = next(filter(None, map(self._renamed.get, connections)), None)
            try:
                await self._program.call("release", {"session_id": name, "connections": connections})
            except HookError as problem:
                outcome = f"serves {name!r} without a session, and it cannot be released: {problem}"
            else:
                outcome = f"has served {name!r} without a session, so that client was released"
        if session_id is None:
            self._report(name, f"its VPN {outcome}. {STRAY_ADVICE}")
        else:
            self._report(name, f"its VPN has renamed {session_id!r} after its login, and {outcome}. {RENAMED_ADVICE}")

    async def _end_earlier_connections(self, name: str, survey: Survey) -> None:
        """Tell the program which connection has the session. That needs no second list, because the client stays."""
        async with self._sessions.lock(name):
            session = await self._if_unchanged(name, survey)
            if session is not None and self._node.owns(name, session.epoch):
                connections = sorted(survey.connections.up[name])
                await self._program.call("acquire", {**session.as_dict(), "connections": connections})

    async def _detach(self, name: str, survey: Survey, reason: str) -> bool:
        """Return whether it did. The node checks the version again when the detach has its turn."""
        session = await self._if_unchanged(name, survey)
        if session is None or not self._node.lease_until_ns:
            return False
        if reason != NO_CLIENT:
            await self._store.priority_node.detach(name, expected_version=session.state_version, reason=reason)
        elif not await self._absent.detach(session):
            return False
        log.info("%s has detached session %s because of its hook's list: %s", self._node.node_id, name, reason)
        return True

    async def _if_unchanged(self, name: str, survey: Survey) -> Session | None:
        """Return the session if it still has the binding of the survey, and no login is about to replace that."""
        session = await self._sessions.get(name)
        if session is None or self._store.is_being_attached(name):
            return None
        return session if (session.epoch, session.binding) == survey.attached.get(name) else None

    def _report(self, name: str, warning: str) -> None:
        log.warning("%s: %s", self._node.node_id, warning, extra=about(name))
        others = ((other, incident) for other, incident in self._incidents.items() if other != name)
        self._incidents = {name: Incident(warning, self._now_s()), **dict(islice(others, INCIDENTS_SHOWN_MAX - 1))}
