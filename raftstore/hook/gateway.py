"""`raftstore run --hook`: your program makes any VPN serve exactly the sessions that this node owns.

The VPN's own scripts register arriving clients with `raftstore session attach`. The program is called with one of these
arguments, and with the session as JSON on standard input:

- `acquire`: the session has arrived from another node, or is staying here after a release. Allow its client's traffic.
  If that fails, the session is offered to each of the other gateways once.
- `release`: exit with status 0 once no packet of this client can pass, including those of a connection attempt.
  With `spare_logins`, only the binding's attempt has attached, so the others may go on (`absent.py`).
- `reset`: do the same for all clients. No session is passed. It also replaces many individual releases when no client
  may stay.
- `check`, `list` and `routes`, only if the program declares them (`watch.py`, `forwarding.py`).
  `health.py` says what follows from a fault.
- `refuse`, likewise (`refusals.py`): an `attach` has failed. Send that login to its next gateway.
- `instances`, likewise (`admission.py`): print where the VPN listens, and whom its files deny.
- `unasked`, likewise (`logins.py`): the VPN has admitted these connections without an `attach`.

**Why no other gateway carries a client while this one does.** Another gateway may start in four cases:

- **The session is moved, detached or ended here.** The node awaits `_release_session` before it proposes that. A
  program that fails or hangs keeps the session here. Any `acquire` in progress finishes first, and no new one starts,
  because `owns()` is false.
- **This node's lease expires,** because it was killed, hangs or is partitioned. The kernel gate has closed by then. The
  clients stay in the VPN behind it for a while. `_guard` reads the expiry of the next lease, and then looks up each of
  their sessions. If a session is still attached to this node under the same epoch, no other node has had it, and none
  can get it before that lease expires. All other sessions count as lost.
- **Another node ends the session,** and it is recreated elsewhere. The cluster waits for the lease that this node held
  at the time to expire. `_guard` first reads the expiry of a later lease, and then waits for the notifications of
  everything that preceded that lease. It advances the gate's deadline to that expiry only after all sessions lost up to
  then have been released (`deadline.py`).
- **This process exits.** In a graceful shutdown, the gate closes before the node leaves the cluster (`lifecycle.py`).
  After a crash, the deadline expires with the lease. The next process does not know which clients the VPN still has, so
  it closes the gate and reopens it only after `reset` has removed them. Only then does the API serve the VPN's scripts.

**If `reset` fails at startup, a lost session cannot be released, or the VPN hangs,** the gateway resigns
(`lifecycle.py`). Its gate is closed and its node requests no lease, so to the others it looks like a lost gateway that
still votes. Only `_guard` opens the gate. It does not run until a `reset` has succeeded, and it keeps the gate closed
while any lost session remains.

**Without a gate,** the VPN keeps running when its node is killed or hangs. So the node reports that it has no gate
before it becomes ready, and the others take over its sessions only on an operator's order. Such a node releases all
clients when its lease expires.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from itertools import batched
from typing import Any

from raftstore.errors import RaftstoreError, Rejected
from raftstore.gate import Gate
from raftstore.gateway.deadline import GateDeadline, Observation
from raftstore.gateway.lifecycle import Lifecycle
from raftstore.gateway.loops import COMPARE_S, GATE, GUARD_S, Loops
from raftstore.gateway.sessions import GatewaySessions
from raftstore.hook.absent import AbsentClients
from raftstore.hook.admission import Admission
from raftstore.hook.clients import VpnClients
from raftstore.hook.forwarding import ForwardingWatch
from raftstore.hook.health import DEVICES, HookHealth
from raftstore.hook.places import GatedPlace, GatedPlaces
from raftstore.hook.program import HookError, HookMissingError, HookProgram
from raftstore.hook.refusals import Refusals
from raftstore.hook.watch import VPN_ADVICE, VpnWatch
from raftstore.node.gateway_api import LEASE_LAPSED, GatewayApi, Node, take_up
from raftstore.status import GatewayStatus
from raftstore.types import Binding, Reason, Session, SessionState

PROGRAMS_AT_ONCE = (
    32  # concurrent `acquire` calls, and as many repeated releases of lost sessions. Further calls queue.
)
MOVES_AT_ONCE = 8  # concurrent releases for moves and ends. More time out at a VPN that answers one caller at a time.
LOST_AT_ONCE = 256  # concurrent first attempts to release lost sessions. The gate closes if they outlast the lease.
RELEASE_TRIES = 3  # attempts to release a lost session before the gateway gives up and lets others take over
KEEP_S = 15.0  # how long clients stay behind a closed gate. By then they have given up, and their detach has failed.
OUTAGES = (LEASE_LAPSED, "LOOP_STALLED")  # `on_fenced` reasons after which a session may still belong to this node
NOT_ACQUIRED = "NOT_ACQUIRED"  # the detach reason for a session that no gateway could serve
PAGE = 1_000  # how many sessions are renewed or rebound concurrently
IKE_PORTS = (500, 4500)

log = logging.getLogger("raftstore.hook")


class Hook:
    """Calls the program for the sessions of this node. Create it on the node's event loop, before the node starts."""

    def __init__(
        self, node: Node, program: str, places: Sequence[GatedPlace], open_gate: Callable[[str], Gate] = Gate.open
    ) -> None:
        self.node = node
        self._store = store = GatewayApi(node)
        self._loops = Loops(node.node_id)
        self._sessions = GatewaySessions(store)
        self._deadline = GateDeadline(store, open_gate if places else None)
        self._lifecycle = Lifecycle(
            store, self._loops, self._deadline, empty=self._reset, close=self.close, farewell=self._reset
        )
        self._program = self._make_program(program)
        self._absent = AbsentClients(store, self._sessions)
        self._watch = VpnWatch(
            store, self._sessions, self._loops, self._program, self._absent, self._unsettled, self._settle_absent
        )
        self._forwarding = ForwardingWatch(self._program, self._loops)
        self._health = HookHealth(store, self._loops, self._deadline, self._lifecycle, self._watch, self._forwarding)
        self._places = GatedPlaces(node.node_id, places)
        self._refusals = Refusals(self._program)
        self._admission = Admission(
            store, self._sessions, self._loops, self._program, self._places, self._deadline, self._lifecycle
        )
        self._is_reset = asyncio.Event()  # clear until the first `reset` finishes, and during one for lost sessions
        self._resetting = asyncio.Lock()
        self._resets_begun = self._resets_done = 0  # by `_reset_for_stop`
        self._clients = VpnClients()
        self._checks_without_lease = 0
        self._acquire_turns = asyncio.Semaphore(PROGRAMS_AT_ONCE)
        self._release_turns = asyncio.Semaphore(PROGRAMS_AT_ONCE)
        self._lost_turns = asyncio.Semaphore(LOST_AT_ONCE)
        self._retry_turns = asyncio.Semaphore(PROGRAMS_AT_ONCE)  # The load may have caused the failure.
        self._tasks: dict[asyncio.Task[None], str] = {}  # with the session that each acquires or releases
        self._refused: dict[str, str] = {}  # sessions that no gateway could serve, and why
        store.attach(status=self._status, why_not_serving=self.why_not_serving)
        store.send_logins_on(self._health.why_sending_on)
        store.check_logins(self._check_login)
        store.limit_releases(MOVES_AT_ONCE)  # Otherwise a release would use up its timeout in the queue.
        node.on_release(self._release_session)
        node.on_assigned(lambda session: self._spawn(session.session_id, self._acquire(session)))
        node.on_fenced(self._note_fenced)
        node.on_late_commit(lambda op_id, session: self._clients.kept.get(session.session_id) == session.epoch)

    def _make_program(self, path: str) -> HookProgram:
        return HookProgram(path, self.node.node_id)

    @property
    def gate(self) -> Gate | None:
        """The gate. It is None before `start`, and if there are no places."""
        return self._deadline.gate

    @property
    def old_gate(self) -> Gate | None:
        """The gate left by a previous run. See `Gateway.old_gate`."""
        return self._deadline.old_gate

    @old_gate.setter
    def old_gate(self, gate: Gate | None) -> None:
        self._deadline.old_gate = gate

    @property
    def has_given_up(self) -> bool:
        """Whether the hook stopped because of its program rather than a node failure."""
        return bool(self._lifecycle.failure)

    def why_not_serving(self) -> str | None:
        """Return why clients cannot be served here now, or None. `/readyz` and `status()` report this."""
        return self._health.why_not_serving()

    def _status(self) -> GatewayStatus:
        refused = self._refused.copy()
        status = GatewayStatus(clients={session_id: {"problem": why} for session_id, why in refused.items()})
        if (
            warnings := self._deadline.warnings()
            + self._health.own_warnings()
            + self._watch.warnings()
            + self._admission.warnings()
        ):
            status["warnings"] = warnings
        return status | self._deadline.status() | self._health.status() | self._watch.status()

    async def start(self) -> None:
        """Remove any clients left by a previous process, and start serving. The node must be running.

        If the program fails, a gateway that may resign does so and keeps retrying. Otherwise this raises HookError.
        """
        self._warn_of_plain_esp()
        self._store.on_bound(self._note_bound)
        if self._program.declares("refuse"):
            self._store.on_refused(self._refusals.note)
        await self._deadline.take_gate()
        if self.gate is not None:
            self.gate.shut()
            await self._places.attach(self.gate)
        try:
            await self._reset_and_serve()
        except HookError as problem:
            if isinstance(problem, HookMissingError) or not self._lifecycle.may_resign:
                raise
            self._lifecycle.give_up(f"it cannot start: {problem}. {VPN_ADVICE}")
            self._loops.retry_until_success("its startup", self._reset_and_serve)

    def _warn_of_plain_esp(self) -> None:
        has_device = any(place.port is None for place in self._places.named)
        if not has_device and any(place.port in IKE_PORTS and place.protocol == "udp" for place in self._places.named):
            log.warning(
                "%s gates the ports of IPsec, but no device. Plain ESP has no port and passes that gate, so two "
                "gateways can serve one client. Add --gate for an XFRM or VTI device, or force UDP encapsulation",
                self.node.node_id,
            )

    async def _reset_and_serve(self) -> None:
        await self._reset()
        await self._admission.start()
        self._is_reset.set()
        loops = self._loops
        loops.repeat(GATE, self._guard, GUARD_S)
        self._store.on_lease(lambda: loops.hurry(GATE))  # A promise that arrives late may expire before the next poll.
        loops.repeat(DEVICES, self._maintain, COMPARE_S)
        loops.repeat("renewals", self._renew, GUARD_S)
        loops.repeat("bindings after an outage", self._bind_kept, GUARD_S)
        loops.repeat("its health", self._follow_health, GUARD_S)
        loops.repeat("moves to other gateways", self._evacuate, COMPARE_S)
        self._watch.start()
        self._forwarding.start()
        self._health.start()

    async def stop(self, *, drain: bool = False) -> None:
        """Stop the hook and its node. With `drain` the clients move to other gateways first."""
        await self._lifecycle.stop(drain=drain)

    async def wait_failed(self) -> str:
        """Wait until the hook or its node has permanently stopped serving, and return the reason."""
        return await self._lifecycle.wait_failed()

    async def close(self) -> None:
        """Remove all clients from the VPN."""
        for task in self._tasks:
            task.cancel()
        await self._refusals.cancel()
        try:
            await self._reset()
        except HookError as problem:
            log.warning("%s has stopped, but clients may be left in the VPN: %s", self.node.node_id, problem)

    async def _reset(self) -> None:
        await self._program.call("reset")

    def _spawn(self, session_id: str, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = session_id
        task.add_done_callback(self._tasks.pop)

    async def _unsettled(self) -> set[str]:
        """Return the sessions for which the VPN may rightly differ from the node."""
        given_up = self._store.being_given_up()
        await self._store.wait_for_notifications()
        return {*given_up, *self._clients.kept, *self._clients.lost, *self._tasks.values()}

    # --- arriving and departing sessions ------------------------------------------------------------------------------
    async def _check_login(self, session_id: str, binding: Binding, description: str) -> None:
        try:
            await self._admission.check(session_id, binding, description)
        except Rejected as refusal:
            if refusal.reason is Reason.NOT_GATED and self._program.declares("refuse"):
                self._refusals.note(session_id, binding)  # A denied client has no next gateway.
            raise

    def _note_bound(self, session: Session) -> None:
        earlier = self._clients.bound.get(session.session_id)
        if earlier is not None and earlier.binding != session.binding:
            self._watch.note_replaced(session.session_id)
        self._clients.note_bound(session)
        self._watch.expect_connection(session)

    async def _release(self, session_id: str, current: Session | None, is_detach: bool = False) -> None:
        """Call `release`. The current session may name another gateway's connection, which means nothing here."""
        served = self._clients.bound.get(session_id)
        session = _as_served_by(self.node.node_id, served, current)
        client: dict[str, object] = {"session_id": session_id} if session is None else {**session.as_dict()}
        if connections := self._watch.connections_of(session_id):
            client["connections"] = connections
        if is_detach and self._watch.has_no_earlier_login(session_id):
            client["spare_logins"] = True
        try:
            await self._program.call("release", client)
        except HookError, asyncio.CancelledError:  # The node's own timeout may come first.
            self._health.note_release(has_failed=True)
            raise
        self._health.note_release(has_failed=False)
        self._absent.note_released(session_id)
        self._clients.note_released(session_id, served)

    async def _release_session(self, session: Session) -> None:
        session_id = session.session_id
        if self._lifecycle.stops_behind_gate:
            return  # The gate is closed, and `reset` follows. Releasing many clients one by one would take too long.
        await self._is_reset.wait()
        try:
            async with self._sessions.lock(session_id):
                self._clients.unacquired.add(session_id)
                if self._lifecycle.is_stopping:
                    await self._reset_for_stop()
                else:
                    async with self._release_turns:
                        await self._release(session_id, session, self._store.is_being_detached(session_id))
                self._clients.stop_keeping(session_id)
        except HookError:
            await asyncio.sleep(COMPARE_S)  # The session stays. If `acquire` then fails too, the cycle repeats.
            raise

    async def _settle_absent(self, session_id: str, is_gone: bool) -> None:
        """Release a detached session whose client is gone. Otherwise, or if that fails, attach it again."""
        async with self._sessions.lock(session_id):
            with self._store.lock_if_free(session_id) as is_free:  # A login must not get in before the release ends.
                is_back = not is_free or self.node.owns(session_id)
                if session_id not in self._absent or is_back or session_id in self._clients.kept:
                    return
                session = await self._sessions.get(session_id)
                if not is_gone:
                    await self._absent.attach_again(session)
                    return
                try:
                    await self._release(session_id, session, is_detach=True)
                except HookError:
                    await self._absent.attach_again(session)
                    raise

    async def _reset_for_stop(self) -> None:
        """Wait for a successful `reset` that started after this call. One reset covers all waiting releases."""
        begun_before = self._resets_begun
        async with self._resetting:
            if self._resets_done <= begun_before:
                await asyncio.sleep(GUARD_S)  # The node is about to release the other sessions.
                self._resets_begun += 1
                await self._reset()
                self._resets_done = self._resets_begun

    async def _acquire(self, session: Session) -> None:
        """Serve a session that has arrived. One without a binding waits for its client to connect."""
        node = self.node
        session_id = session.session_id
        self._watch.note_arrival(session_id)
        await self._is_reset.wait()
        try:
            if session.state is SessionState.FROZEN:
                session = await take_up(self._store.priority_node, session, session.last_binding)
            self._clients.unacquired.add(session_id)
            await self._wait_until_reported(session)
            try:
                async with self._acquire_turns, self._sessions.lock(session_id):
                    await self._is_reset.wait()
                    if node.owns(session_id, session.epoch):
                        self._clients.unacquired.discard(session_id)
                        self._watch.expect_connection(session)  # It may have waited for longer than a login is kept.
                        await self._program.call("acquire", session.as_dict())
            except HookError as problem:
                log.warning("%s cannot serve session %s, because %s", node.node_id, session_id, problem)
                await self._pass_on(session, str(problem))
        except RaftstoreError as outcome:
            log.info("session %s arrived at %s, but is not served: %s", session_id, node.node_id, outcome)

    async def _wait_until_reported(self, session: Session) -> None:
        """Without a gate, wait until the others know that there is none, or until the session is lost."""
        while not self._deadline.has_gate and not self._health.is_reported():
            if not self.node.owns(session.session_id, session.epoch):
                return
            await asyncio.sleep(GUARD_S)

    async def _pass_on(self, session: Session, why: str) -> None:
        """Give a session that cannot be served here to another gateway, or let it wait for its client."""
        session_id = session.session_id
        renewed = await self._attached_here(session_id, session.epoch)
        if renewed is not None and renewed.binding == session.binding:
            session = renewed
        if not await self._sessions.pass_on(session):
            await self._store.priority_node.detach(
                session_id, expected_version=session.state_version, reason=NOT_ACQUIRED
            )
            self._refused[session_id] = why

    async def _attached_here(self, session_id: str, epoch: int | None = None) -> Session | None:
        """Return the session if it is attached to this node, and has this `epoch` if one is given. Never yields."""
        session = await self._sessions.get(session_id)
        if session is None or session.owner != self.node.node_id or session.state is not SessionState.ATTACHED:
            return None
        return session if epoch in (None, session.epoch) else None

    # --- the gate -----------------------------------------------------------------------------------------------------
    def _note_fenced(self, session_id: str, epoch: int, reason: str) -> None:
        if self._may_keep(reason):
            self._clients.keep(session_id, epoch)
        else:
            self._clients.lose(session_id)

    def _may_keep(self, reason: str) -> bool:
        """Return whether a client may stay in the VPN although the node has stopped acting for it for this reason."""
        return self._deadline.has_gate and reason in OUTAGES

    async def _guard(self) -> None:
        """Release what the node has lost, and advance the gate's deadline as far as is safe."""
        self._deadline.follow_bypass()
        logged = self._store.logged_lease()
        until_ns = self.node.lease_until_ns  # Both must be read before anything below.
        await self._store.wait_for_notifications()
        self._deadline.watch_closures(has_clients=self._store.holds_any() or bool(self._clients.kept))
        await self._review_kept(has_lease=until_ns > 0)
        await self._reset_if_all_are_lost()
        for session_id in self._clients.begin_attempts():
            self._spawn(session_id, self._release_lost(session_id))
        cleared = self._deadline.cleared(Observation(until_ns, logged=logged), self._clients.lost)
        if not self._clients.lost and self._health.may_resume() and not self._admission.why_unsafe():
            self._lifecycle.resume()
        if cleared is not None and not self._lifecycle.is_stopping and self._lifecycle.resignation is None:
            self._deadline.advance(cleared)

    async def _review_kept(self, *, has_lease: bool) -> None:
        """Determine which kept or absent sessions are lost. The node reports only those that it is acting for."""
        self._checks_without_lease = 0 if has_lease else self._checks_without_lease + 1
        if not has_lease and self._deadline.has_gate and self._checks_without_lease * GUARD_S < KEEP_S:
            return
        for session_id in await self._absent.find_lost() if has_lease else self._absent.give_up_all():
            self._clients.lose(session_id)
        for session_id, epoch in list(self._clients.kept.items()):
            if self.node.owns(session_id):
                self._clients.stop_keeping(session_id)
            elif not has_lease or await self._attached_here(session_id, epoch) is None:
                self._clients.lose(session_id)

    async def _reset_if_all_are_lost(self) -> None:
        """Release many lost sessions with one `reset`, if that disconnects no other client."""
        # An `acquire` in progress could let its client in after the reset. Its session is locked.
        waiting = [s for s in self._clients.due() if not self._sessions.is_lock_in_use(s)]
        if len(waiting) <= PROGRAMS_AT_ONCE or self._clients.kept or self._store.holds_any():
            return
        self._clients.begin_reset(waiting)
        served = {session_id: self._clients.bound.get(session_id) for session_id in waiting}
        self._is_reset.clear()
        try:
            await self._reset()
        except Exception as problem:  # Whatever the error, the clients may still be in the VPN.
            log.warning("%s is releasing its lost sessions one by one, because %s", self.node.node_id, problem)
            for session_id in waiting:
                self._clients.lose(session_id)
        else:
            for session_id, session in served.items():
                self._clients.note_released(session_id, session)
        finally:
            self._is_reset.set()

    async def _release_lost(self, session_id: str) -> None:
        """Try once to release a lost session. If that fails, it is due again."""
        try:
            failures = self._clients.failures(session_id)
            turns = self._retry_turns if failures else self._lost_turns
            async with turns, self._sessions.lock(session_id):
                session = await self._sessions.get(session_id)
                self._clients.begin_call(session_id)
                if self.node.owns(session_id) or await self._try_release(session_id, session, failures):
                    return
            await asyncio.sleep(COMPARE_S)
        finally:
            self._clients.end_attempt(session_id)

    async def _try_release(self, session_id: str, session: Session | None, failures: int) -> bool:
        try:
            await self._release(session_id, session)
        except Exception as problem:  # Whatever the error, the client may still be in the VPN.
            if failures < RELEASE_TRIES:  # A resigned gateway keeps retrying, and its status reports that.
                log.warning("%s has lost session %s and cannot release it: %s", self.node.node_id, session_id, problem)
            self._clients.fail(session_id, failures + 1)
            if failures + 1 >= RELEASE_TRIES:
                self._lifecycle.give_up(f"session {session_id} cannot be released: {problem}")
            return False
        return True

    # --- other periodic tasks -----------------------------------------------------------------------------------------
    async def _maintain(self) -> None:
        """Forget refusals that no longer apply, and reattach the gate to devices that were recreated."""
        for session_id in list(self._refused):
            session = await self._sessions.get(session_id)
            if session is None or (session.owner, session.reason) != (self.node.node_id, NOT_ACQUIRED):
                del self._refused[session_id]  # Its client has connected, or it has ended.
        self._clients.unacquired = {s for s in self._clients.unacquired if await self._attached_here(s)}
        if self.gate is not None and not await asyncio.to_thread(self.gate.is_attached):
            await self._places.attach(self.gate)

    async def _follow_health(self) -> None:
        self._health.check()

    async def _bind_kept(self) -> None:
        """Resume acting for sessions that this node still owns after an outage, without disturbing their clients."""
        if self.node.lease_until_ns:
            await _for_all(list(self._clients.kept), self._bind_again, PAGE)

    async def _bind_again(self, session_id: str) -> None:
        async with self._sessions.lock(session_id):  # Let any release in progress finish first.
            epoch = self._clients.kept.get(session_id)
            session = None if epoch is None else await self._attached_here(session_id, epoch)
            if session is None or session.binding is None or self.node.owns(session_id):
                return
            version = session.state_version
            session = await self._store.priority_node.reattach(
                session_id, expected_version=version, binding=session.binding
            )
        if session_id in self._clients.unacquired:
            self._spawn(session_id, self._acquire(session))

    async def _renew(self) -> None:
        """Renew the sessions of connected clients. This runs often, because one may be bound just before it expires."""
        due = self._store.expiring(self._sessions.renew_margin_ms)
        await _for_all(due, self._renew_one, PAGE)

    async def _renew_one(self, session_id: str) -> None:
        session = await self._sessions.get(session_id)
        if session is not None and self.node.owns(session_id):
            ttl_ms = self._sessions.ttl_ms
            await self._store.priority_node.renew(session_id, expected_version=session.state_version, ttl_ms=ttl_ms)

    async def _evacuate(self) -> None:
        """Move the clients to other gateways, as long as healthier ones exist."""
        if self._health.refuge().weights:
            await _for_all(self._store.held(), self._move_away, PROGRAMS_AT_ONCE)

    async def _move_away(self, session_id: str) -> None:
        session = await self._attached_here(session_id)
        target = self._health.refuge().preferred_node(session_id)
        if session is not None and target is not None:
            await self._store.priority_node.migrate(session_id, expected_version=session.state_version, to=target)


def _as_served_by(node_id: str, served: Session | None, current: Session | None) -> Session | None:
    """Return the latest state of a session in which this node served it. If there is none, leave the bindings out."""
    if current is None:
        return served
    is_attached_here = current.owner == node_id and current.state is SessionState.ATTACHED
    if served is None:
        return current if is_attached_here else current._replace(binding=None, last_binding=None)
    return current if is_attached_here and current.binding == served.binding else served


async def _for_all(session_ids: list[str], work: Callable[[str], Awaitable[None]], at_once: int) -> None:
    """Run `work` for every session. If any call fails, pause before the next round and raise the first error."""
    errors: list[BaseException] = []
    for some in batched(session_ids, at_once, strict=False):
        outcomes = await asyncio.gather(*map(work, some), return_exceptions=True)
        errors += filter(None, outcomes)
    if errors:
        await asyncio.sleep(COMPARE_S)  # Each rejection creates an audit event.
        raise errors[0]
