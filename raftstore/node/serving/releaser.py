"""Lets the application release a session before this node gives the session up. `departures.py` has the phases.

A gateway's data path is often outside this process, for example in the kernel. It is then not enough for `owns()` to
become false. Every departure therefore takes these steps in order:

1. It waits for its turn, behind the session's other departures and within the application's limit.
2. The handle ends, and `owns()` becomes false, so that the data path is not set up again.
3. The application's `on_release` callbacks run to completion.
4. The last promise expires, and the writes in flight are decided.
5. The operation is proposed, or the session is offered. Only a commit can give it to another node.

Each `yield` is a wait, and stands behind the condition that makes it necessary (raftstore/system/waits.py).

If step 3 fails, nothing is proposed, and the session stays. It also stays if the cluster rejects the operation. In both
cases this node acts for it again, and notifies the application through `on_assigned` (`Replica.end_giving_up`).

**Writes during step 3.** `on_release` is the natural place to save a last value, and a host goes on renewing. That
increases the session's version, so the cluster would reject the operation every time, and the session could never
leave. The operation's expected version therefore follows such writes. A version that a caller supplied follows only
those of the release, so it still guards against all others. These writes change neither owner nor binding.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import partial
from typing import cast

from raftstore.core.hand_over_messages import OFFER_MAX_MS
from raftstore.core.proposals import Answer, Request
from raftstore.errors import Unavailable
from raftstore.host import dispatch
from raftstore.host.end_reasons import FINAL, LIVES_ON, Outlook, moving
from raftstore.node.requests import polling
from raftstore.node.requests.admission import Admission
from raftstore.node.requests.overload import why_not_taken
from raftstore.node.requests.scans import living
from raftstore.node.serving.application import Applications, LastValueNotSavedError
from raftstore.node.serving.departures import MOVED, Act, Cause, Departure, Departures, Phase
from raftstore.node.serving.promises import Promises
from raftstore.protocol import ops
from raftstore.status import UnreleasedSession
from raftstore.system.bridge import settle
from raftstore.system.waits import Steps, follow
from raftstore.types import Reason

log = logging.getLogger("raftstore.callbacks")

UNRELEASED_SHOWN_MAX = 256  # how many unreleased sessions the status lists

Propose = Callable[[Request], Awaitable[Answer]]

_current: ContextVar[tuple[Admission, Departure] | None] = ContextVar("release", default=None)  # inside `on_release`


def is_inside_release(runtime: Admission, session_id: str | None) -> bool:
    """Return whether the caller is an `on_release` callback for this session. Any thread may call this."""
    if (current := _current.get()) is None:
        return False
    node, departure = current
    return node is runtime and departure.session_id == session_id and departure.is_releasing


class Releaser:
    """Takes the steps of each departure, and reports those that fail. Only the node's event loop uses it."""

    def __init__(
        self, runtime: Admission, application: Applications, promises: Promises, departures: Departures
    ) -> None:
        self._runtime = runtime
        self._application = application
        self._promises = promises
        self._departures = departures
        self.check_still_wanted: Callable[[Request], None] = lambda request: None  # raises if it has waited in vain
        self._problems: dict[str, str] = {}
        self._turns: asyncio.Semaphore | None = None
        self._priority_turns: asyncio.Semaphore | None = None

    def limit(self, at_once: int) -> None:
        """Limit concurrent releases to what the application can handle. Call this before use."""
        self._turns = asyncio.Semaphore(at_once)
        self._priority_turns = asyncio.Semaphore(at_once)

    # --- the causes, apart from a hand-over ---------------------------------------------------------------------------
    async def give_up(self, request: Request, propose: Propose | None = None) -> Answer:
        """Execute an operation that ends this node's right to a session, after the application has released it.

        Raises Unavailable (NOT_RELEASED), with no effect, if the application could not release it. If `propose` is
        given, it is called instead of `Admission.execute` once the session is released.
        """
        assert request.session_id is not None
        departure = self._departures.queue(request.session_id, _cause_of(request))
        try:
            return await follow(self._give_up(departure, request, propose or self._runtime.execute))
        finally:
            self.finish(departure)

    def _give_up(self, departure: Departure, request: Request, propose: Propose) -> Steps[Answer]:
        yield from self.wait_for_turn(departure, request)
        self.check_still_wanted(request)
        if self._runtime.core.replica.will_refuse(request):
            # The session stays, so the application need not notice.
            return cast("Answer", (yield self._runtime.execute(request)))
        departure.follows_any_write = request.is_own_version
        departure.outlook = self._outlook_of(departure.cause, request)
        yield from self.release(departure, MOVED if request.op is ops.freeze else request.field("reason"))
        version = departure.version_after_writes(request.field("expected_version"))
        request.fields = (departure.session_id, version, *request.fields[2:])
        self._departures.advance(departure, Phase.PROPOSED)
        return cast("Answer", (yield propose(request)))

    def _outlook_of(self, cause: Cause, request: Request) -> Outlook:
        if request.op is ops.freeze:
            return self._moving(cause, request.field("to"))
        return FINAL if cause is Cause.END else LIVES_ON

    def _moving(self, cause: Cause, to: str) -> Outlook:
        return moving(cause.name, to, self._runtime.public_address(to))

    @asynccontextmanager
    async def give_up_together(self, targets: Mapping[str, str]) -> AsyncIterator[list[str]]:
        """Release sessions for one operation of a drain, which the block proposes for the ids that it gets.

        `targets` has the next node of each. A session that would keep the others waiting is left out.
        """
        ready = [self._departures.queue(one, Cause.DRAIN) for one in targets if self._is_prompt(one)]
        try:
            await follow(self._release_each(ready, targets))
            yield [departure.session_id for departure in ready]
        finally:
            for departure in ready:
                self.finish(departure)

    def _is_prompt(self, session_id: str) -> bool:
        is_awaited = self._application.is_awaited(session_id) or self._promises.is_running(session_id)
        return not is_awaited and self._departures.allows(session_id, Act.SERVE)

    def _release_each(self, departures: Sequence[Departure], targets: Mapping[str, str]) -> Steps[None]:
        for departure in departures:
            departure.outlook = self._moving(Cause.DRAIN, targets[departure.session_id])
            yield from self.release(departure, MOVED)
            self._departures.advance(departure, Phase.PROPOSED)

    async def release_for_good(self, departure: Departure) -> None:
        """Have the application release a session, because the node is stopping. Raises Unavailable if it does not.

        The stop waits for all promises together. It does not depend on an offer, which a minority could never decide.
        """
        session_id = departure.session_id
        await self._wait_for_others(departure)
        if departure.phase is Phase.QUEUED and self._was_handed_over(session_id):
            self.finish(departure)
            return
        try:
            is_notified = await follow(self._stop_serving(departure, Reason.NODE_STOPPING))
        except BaseException:
            self._departures.advance(departure, Phase.UNRELEASED)
            raise
        if is_notified:
            self._runtime.core.owned.revoke(session_id)  # The application needs no further notification about it.
        self._departures.advance(departure, Phase.STOPPED)

    def _was_handed_over(self, session_id: str) -> bool:
        """Return whether the session has left, and the application knows. `on_fenced` reports any other loss."""
        runtime = self._runtime
        is_here = living(runtime, session_id, runtime.node_id) is not None
        is_carried = runtime.core.owned.carried_epoch(session_id) is not None
        return not (is_here or is_carried or self._application.handles.must_release(session_id))

    # --- the steps ----------------------------------------------------------------------------------------------------
    def wait_for_turn(self, departure: Departure, request: Request) -> Steps[None]:
        """Wait until the departure may begin. Raises Unavailable if the node would not take its request then.

        A drain requests many releases at once. They use a separate queue, so that a caller does not wait behind all of
        them. For a caller, the session's earlier releases count toward the time of its own, or the waits would add up.
        """
        if self._priority_turns is not None and request.has_priority:
            yield self._priority_turns
        if self._turns is not None:
            yield self._turns
        has_turn = self._departures.allows(departure.session_id, Act.BEGIN)
        if not has_turn:
            if not request.has_priority:
                departure.until_s = asyncio.get_running_loop().time() + dispatch.RELEASE_MAX_S
            has_turn = yield self._wait_for_others(departure)
        if refusal := why_not_taken(self._runtime.core, request):
            self._runtime.count_refusal(refusal.reason)
            raise refusal
        if not has_turn:
            raise self._held_up()

    def release(self, departure: Departure, reason: str) -> Steps[None]:
        """Stop serving the session, and wait until nothing else does. Raises Unavailable if the program fails."""
        yield from self._stop_serving(departure, reason)
        if departure.cause is not Cause.CLOSE and self._promises.is_running(departure.session_id):
            yield self._promises.wait_for(departure.session_id)
        if departure.writes:
            yield self._wait_for_writes(departure)

    def _stop_serving(self, departure: Departure, reason: str) -> Steps[bool]:
        """Return whether the program's release stands in for `on_fenced`.

        The program is asked even if this node is not currently acting for the session. The node may have briefly lost
        its lease, or have just started, while the data path kept running.
        """
        session_id = departure.session_id
        self._departures.begin(departure, reason, self._application.handles.end)
        is_notified = False
        if self._application.is_awaited(session_id) and not self._is_released_for_good(session_id):
            is_notified = yield self._wait_for_program(departure)
        if is_notified:  # Otherwise `on_fenced` reports the loss, unless the cluster rejects the operation.
            self._runtime.core.owned.end_release(session_id)
            self.forget_problem(session_id)
        return is_notified

    def _is_released_for_good(self, session_id: str) -> bool:
        stop = self._departures.find(session_id, Cause.STOP)
        return stop is not None and stop.phase is Phase.STOPPED

    def finish(self, departure: Departure) -> None:
        """End the departure, whether the session has left or stays."""
        has_begun = departure.phase is not Phase.QUEUED
        self._departures.finish(departure)
        if has_begun:
            self._application.handles.note_departure_over(departure.session_id)

    # --- the waits ----------------------------------------------------------------------------------------------------
    async def _wait_for_others(self, departure: Departure) -> bool:
        """Return True when no other departure is in the way, or False if that takes too long."""
        with suppress(TimeoutError):
            async with asyncio.timeout_at(departure.until_s):
                while other := self._departures.forbidding(departure.session_id, Act.BEGIN):
                    if other.offer is None:
                        await other.next_phase()
                    elif not await self.wait_until_over([other]):
                        return False
                return True
        return False

    async def wait_until_over(self, hand_overs: Sequence[Departure]) -> bool:
        """Wait until these sessions are taken or kept. Returns False if the cluster does not decide that in time."""
        core = self._runtime.core

        def are_over() -> bool:
            return all(departure.phase is Phase.OVER for departure in hand_overs)

        within_ms = OFFER_MAX_MS + core.config.timing.op_timeout_ms
        await polling.becomes_true(core, lambda: are_over() or core.is_cut_off(), within_ms)
        return are_over()

    async def _wait_for_program(self, departure: Departure) -> bool:
        session_id, cause = departure.session_id, departure.cause
        is_background = cause in (Cause.DRAIN, Cause.STOP)
        timeout = None if departure.until_s is None else asyncio.timeout_at(departure.until_s)
        with _current.set((self._runtime, departure)):
            try:
                async with timeout or nullcontext():
                    return await self._application.release(
                        session_id, is_background=is_background, lends=cause is Cause.HAND_OVER
                    )
            except Exception as problem:
                raise (
                    self._held_up() if timeout and timeout.expired() else self.failure(session_id, problem)
                ) from None

    async def _wait_for_writes(self, departure: Departure) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(self._runtime.config.timing.op_timeout_ms / 1_000):
                while write := next((one for one in departure.writes if one.answer is None), None):
                    answered: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
                    write.on_answer = partial(settle, answered)
                    await answered

    # --- failures -----------------------------------------------------------------------------------------------------
    def _held_up(self) -> Unavailable:
        self._runtime.count_refusal(Reason.NOT_RELEASED)
        detail = f"{self._runtime.node_id} keeps the session, because it is still being released for another call"
        return Unavailable(Reason.NOT_RELEASED, detail)

    def failure(self, session_id: str, problem: Exception) -> Unavailable:
        """Record that the application could not release the session, and return the error for the requester."""
        runtime = self._runtime
        why = self.note_problem(session_id, problem)
        runtime.count_refusal(Reason.NOT_RELEASED)
        cause = why if isinstance(problem, LastValueNotSavedError) else f"your program has not released it: {why}"
        detail = f"{runtime.node_id} keeps the session, because {cause}"
        return Unavailable(Reason.NOT_RELEASED, detail)

    def note_problem(self, session_id: str, problem: Exception) -> str:
        """Show a failed release in the log and in the status, and return its description."""
        runtime = self._runtime
        why, raised = f"on_release: {problem!r}", None
        if isinstance(problem, TimeoutError):
            why = f"on_release did not finish within {dispatch.RELEASE_MAX_S:g} s"
        elif isinstance(problem, LastValueNotSavedError):
            why = str(problem)
        elif isinstance(problem, dispatch.LoopNotRunningError):
            why = f"on_release cannot run: {problem}"
        elif not self._application.handles.logs_own_failures():
            raised = problem
        if not (isinstance(problem, LastValueNotSavedError) and runtime.core.is_stopping):  # The stop logs that loss.
            log.warning("%s keeps session %s, because %s", runtime.node_id, session_id, why, exc_info=raised)
        self._problems[session_id] = why
        if len(self._problems) > UNRELEASED_SHOWN_MAX:
            del self._problems[next(iter(self._problems))]
        return why

    def forget_problem(self, session_id: str) -> None:
        """Record that no failed release holds the session any more."""
        self._problems.pop(session_id, None)

    def unreleased(self) -> list[UnreleasedSession]:
        """Return the sessions that stay here because the application could not release them, for the node's status."""
        owned = self._runtime.core.owned
        is_unreleased = self._application.handles.is_unreleased
        self._problems = {one: why for one, why in self._problems.items() if one in owned or is_unreleased(one)}
        return [{"session_id": session_id, "problem": why} for session_id, why in self._problems.items()]


def _cause_of(request: Request) -> Cause:
    if request.op is ops.freeze:
        return Cause.DRAIN if request.field("reason") == "DRAIN" else Cause.MIGRATION
    return Cause.CLOSE if request.op is ops.detach else Cause.END
