"""The client of one session: its calls, and what must hold for each of its handles."""

import itertools
import time
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from jepsen_like.opening.handles.messages import Sight, Told, fields_of
from jepsen_like.opening.handles.script import Script
from jepsen_like.opening.handles.servers import Handle, Refusal, Server, eventually
from jepsen_like.opening.handles.stage import PUBLIC_ADDRESSES
from jepsen_like.opening.scenes import Missed, together
from jepsen_like.rules import handles as rules
from jepsen_like.rules.rule import Rule
from raftstore import Reason, Session
from raftstore.client.reading import session_from

SLOW_RELEASE_S = 0.4  # far longer than a move takes


class Proof(NamedTuple):
    """A proof of freshness."""

    counter: int | None = None
    token: str | None = None

    def __str__(self) -> str:
        return f"counter {self.counter}" if self.token is None else f"token {self.token}"


class Client:
    """Records each call as a step. A call that is refused raises Refusal. Use `at` to get one."""

    handle: Handle  # the newest one that was judged

    def __init__(self, script: Script, session_id: str | None = None) -> None:
        self.id = session_id or script.stage.new_id()
        self._script = script
        self._numbers = itertools.count(10, 10)  # so that there are unused counters below the spent ones
        self._values: list[str] = []  # the last acknowledged value, and the later ones that may have been stored
        self._last_value: str | None = None  # what the release of `handle` will return
        self._last_value_rule = rules.LAST_VALUE  # the rule that the loss of that value breaks
        self._is_release_slow = False

    @classmethod
    async def at(cls, script: Script, server: Server, session_id: str | None = None, **options: Any) -> Client:
        """Log a new session in."""
        client = cls(script, session_id)
        handle = await client.login(server, **options)
        await client._judge_value(handle)
        client._adopt(handle)
        return client

    def counter(self) -> Proof:
        """Return a counter that is higher than all earlier ones."""
        return Proof(counter=next(self._numbers))

    def token(self) -> Proof:
        """Return a new token."""
        return Proof(token=f"t{next(self._numbers)}")

    def new_value(self) -> str:
        """Return a value that the session has not had."""
        return f"v{next(self._numbers)}"

    # --- calls --------------------------------------------------------------------------------------------------------
    async def get(self, server: Server) -> Session:
        began_s = time.monotonic()
        session = session_from(await self._call(f"get by {server}", server.ask("get", session_id=self.id)))
        self.step(f"get by {server}: version {session.state_version}, owner {session.owner}", began_s)
        return session

    async def login(self, server: Server, **options: Any) -> Handle:
        options = {"value": self.new_value(), **options}
        call = server.ask("login", session_id=self.id, **options)
        return await self._bind(f"login by {server}", server, call, options)

    async def reconnect(
        self, server: Server, proof: Proof | None = None, verified: Session | None = None, **options: Any
    ) -> Handle:
        """By default this sends a new counter, and has verified the session as `handle` began with it."""
        proof = proof or self.counter()
        session = fields_of(verified or self.handle.session)
        call = server.ask("reconnect", session=session, **proof._asdict(), **options)
        return await self._bind(f"reconnect by {server} with {proof}", server, call, options)

    async def get_and_reconnect(self, server: Server, proof: Proof | None = None, **options: Any) -> Handle:
        """Reconnect as a program does."""
        return await self.reconnect(server, proof, await self.get(server), **options)

    async def reconnect_with_token(self, server: Server) -> Handle:
        return await self.get_and_reconnect(server, self.token())

    async def arrival(self, server: Server) -> Handle:
        """Wait until the session has come to the server's `on_arrival`."""
        call = eventually(lambda: server.ask("arrival", session_id=self.id), f"{self.id} arrives at {server}")
        return await self._bind(f"on_arrival of {server}", server, call, {})

    async def save(self, timeout_ms: int | None = None) -> str:
        """Save a new value through `handle`, and return it."""
        value = self.new_value()
        self._values.append(value)
        try:
            await self.use(self.handle, "save", value=value, timeout_ms=timeout_ms)
        except Refusal as refusal:
            if not refusal.may_have_happened and value in self._values:
                self._values.remove(value)
            raise
        self._acknowledge(value)
        return value

    async def use(self, handle: Handle, method: str, **arguments: Any) -> None:
        """Call a method of any of the session's handles."""
        began_s = time.monotonic()
        text = f"{method} by {handle}{_listed(arguments)}"
        await self._call(text, handle.ask(method, **arguments))
        self.step(f"{text}: returned", began_s)

    async def plan_release(
        self, *, takes_s: float = 0.0, fails: bool = False, has_last_value: bool = False, rule: Rule = rules.LAST_VALUE
    ) -> None:
        """Decide what `on_release` will do for `handle`. The loss of its last value breaks `rule`."""
        self._last_value = self.new_value() if has_last_value else None
        self._last_value_rule = rule
        self._is_release_slow = bool(takes_s)
        await self._send_plan(takes_s=takes_s, queues=False, fails=fails, last_value=self._last_value)

    async def plan_release_for_a_stop(self, takes_s: float) -> None:
        """Let `on_release` of `handle` hold its server's only lock for this long, and then return a last value."""
        self._last_value = self.new_value()
        self._last_value_rule = rules.STOP_SAVES
        await self._send_plan(takes_s=takes_s, queues=True, fails=False, last_value=self._last_value)

    async def _send_plan(self, **plan: Any) -> None:
        await self.handle.ask("plan_release", **plan)
        self.step(f"on_release of {self.handle} is set up{_listed(plan)}")

    async def wait_for_release(self) -> None:
        """Wait until `on_release` of `handle` has begun."""

        async def has_begun() -> bool:
            return bool((await self.handle.look()).releases)

        await eventually(has_begun, "a release begins")

    async def look(self, handle: Handle) -> Sight:
        sight = await handle.look()
        state = "live" if sight.is_live else f"not live ({sight.reason or 'its deadline has passed'})"
        self.step(f"{handle} is {state}")
        return sight

    def step(self, text: str, began_s: float | None = None) -> None:
        self._script.take.step(text, self.id, began_s)

    async def _bind(self, text: str, server: Server, call: Awaitable[Any], options: dict[str, Any]) -> Handle:
        began_s = time.monotonic()
        text += _listed(options)
        handle = Handle.of(server, await self._call(text, call))
        self.step(f"{text}: handle {handle.number}, epoch {handle.session.epoch}, value {handle.value!r}", began_s)
        if options.get("value") is not None:
            self._values = [options["value"]]
            self._last_value = None
        return handle

    async def _call[T](self, text: str, call: Awaitable[T]) -> T:
        began_s = time.monotonic()
        try:
            return await call
        except Refusal as refusal:
            self.step(f"{text}: {refusal}", began_s)
            raise

    def _acknowledge(self, value: str) -> None:
        if value in self._values:  # Otherwise a later one has been acknowledged already.
            del self._values[: self._values.index(value)]

    # --- the next handle ----------------------------------------------------------------------------------------------
    async def move(self, way: Way, server: Server, rule: Rule = rules.ONE_HANDLE) -> None:
        """Get the next handle at this server, and judge it. An overlap with the old handle breaks `rule`."""
        await self.continue_with(await way(self, server), rule)

    async def continue_with(self, new: Handle, rule: Rule = rules.ONE_HANDLE) -> None:
        """Judge the handle that follows `handle`, and put it in its place."""
        if self.handle.server.is_killed:
            await self._inherit(new)
            return
        sight = await self.look(self.handle)
        await together(self._judge_stop(sight, new.began_s, f"{new} began", rule), self._inherit(new))

    async def _inherit(self, new: Handle) -> None:
        await together(self._judge_value(new), self._judge_epoch(new))
        self._adopt(new)

    def _adopt(self, new: Handle) -> None:
        self.handle = new
        self._values = [new.value]
        self._last_value = None
        self._is_release_slow = False

    async def _judge_stop(self, old: Sight, since_s: float, event: str, rule: Rule) -> None:
        """Require that `handle` was not served any more at this time. It needs a release only if that is slow."""
        late_ms = (old.live_s - since_s) * 1_000
        self.require(rule, late_ms <= 0, f"{self.handle} was live {late_ms:.1f} ms after {event}")
        if self._is_release_slow:
            is_released = old.released_s is not None and old.released_s <= since_s
            rule = rules.RELEASE_FIRST if rule is rules.ONE_HANDLE else rule
            await self.expect(rule, is_released, f"{event} before on_release of {self.handle} had returned")

    async def _judge_value(self, new: Handle) -> None:
        began = f"{new} began with {new.value!r}"
        if self._last_value is None:
            allowed = " or ".join(map(repr, self._values))
            self.require(rules.SAVED_VALUE, new.value in self._values, f"{began} instead of {allowed}")
        else:
            returned = f"on_release was to return {self._last_value!r}"
            await self.expect(self._last_value_rule, new.value == self._last_value, f"{began}, but {returned}")

    async def _judge_epoch(self, new: Handle) -> None:
        before, after = self.handle.session, new.session
        problem = f"{new} has epoch {after.epoch}, and {self.handle} had {before.epoch}"
        self.require(rules.FENCING, after.epoch > before.epoch, problem)

    # --- other verdicts -----------------------------------------------------------------------------------------------
    async def end(self, server: Server, life: Session | None = None) -> None:
        """End the session or this life of it, and require that `handle` is not served when the call returns."""
        session = self.id if life is None else fields_of(life)
        began_s = time.monotonic()
        returned_s = await self._call(f"end by {server}", server.ask("end", session=session))
        self.step(f"end by {server}: returned", began_s)
        if not self.handle.server.is_killed:
            await self._judge_stop(await self.look(self.handle), returned_s, "end returned", rules.END_WAITS)

    async def require_refusal(self, rule: Rule, call: Awaitable[Handle], what: str, *reasons: Reason) -> None:
        """Require that a call is rejected for one of these reasons, and leaves `handle` alone. `what` describes it."""
        outcome = await outcome_of(call)
        if isinstance(outcome, Refusal):
            await self.expect_live(rules.NO_EVICTION, f"{what} was refused")
        self.judge_refusal(rule, outcome, what, *reasons)

    def judge_refusal(self, rule: Rule, outcome: Handle | Refusal, what: str, *reasons: Reason) -> None:
        """Require that a call was rejected. If it has failed for another reason than these, the take has missed."""
        if isinstance(outcome, Refusal) and not outcome.rejects_with(*reasons):
            raise outcome
        self.require(rule, isinstance(outcome, Refusal), f"{what} was accepted")

    async def expect_live(self, rule: Rule, event: str) -> None:
        """Expect that this event has not ended `handle`."""
        await outcome_of(self.handle.server.ask("get", session_id=self.id))  # Its answer follows the node's events.
        sight = await self.look(self.handle)
        await self.expect(rule, sight.is_live, f"{self.handle} has ended with {sight.reason} after {event}")

    async def expect_told(self, handle: Handle, due: Told) -> None:
        """Expect that an ended handle said this inside its `on_release`, which must have begun."""
        told = (await handle.look()).told
        if told is None:
            raise Missed(f"on_release of {handle} has not begun")
        saw = f"on_release of {handle} saw"
        await self.expect(rules.END_REASON, told.reason == due.reason, f"{saw} {told.reason}, and not {due.reason}")
        await self.expect(rules.NEXT_NODE, told.move == due.move, f"{saw} the move {told.move}, and not {due.move}")
        await self.expect(rules.FINAL, told.is_final == due.is_final, f"{saw} is_final={told.is_final}")

    async def expect_unspent(self, server: Server, proof: Proof) -> None:
        """Reconnect with a proof that no accepted request of this life has had."""
        outcome = await outcome_of(self.get_and_reconnect(server, proof))
        if isinstance(outcome, Refusal) and not outcome.rejects_with(Reason.REPLAY_DETECTED):
            raise outcome
        self.require(rules.PROOF_UNSPENT, isinstance(outcome, Handle), f"{proof} is spent, but was never accepted")
        assert isinstance(outcome, Handle)
        await self.continue_with(outcome)

    async def confirm_live(self) -> None:
        """Raise Missed unless `handle` is live, because a fault proves nothing about one that had ended before it."""
        if not (await self.look(self.handle)).is_live:
            raise Missed(f"{self.handle} has ended too early")

    def require(self, rule: Rule, holds: bool, otherwise: str) -> None:
        """See `Script.require`."""
        self._script.require(rule, holds, otherwise, self.id)

    async def expect(self, rule: Rule, holds: bool, otherwise: str) -> None:
        """See `Script.expect`."""
        await self._script.expect(rule, holds, otherwise, self.id)


Way = Callable[[Client, Server], Awaitable[Handle]]  # how a client gets its next handle
WAYS: tuple[Way, ...] = (Client.get_and_reconnect, Client.reconnect_with_token, Client.login)

NewProof = Callable[[Client], Proof]
PROOFS: tuple[NewProof, ...] = (Client.counter, Client.token)


def moved(cause: str, node: str) -> Told:
    """Return what a handle says when its session is to go to this node."""
    return Told("MOVED", cause=cause, node_id=node, public_address=PUBLIC_ADDRESSES[node])


async def outcome_of[T](call: Awaitable[T]) -> T | Refusal:
    """Return the result of a call, or its refusal."""
    try:
        return await call
    except Refusal as refusal:
        return refusal


def _listed(options: dict[str, Any]) -> str:
    given = ", ".join(f"{name}={value!r}" for name, value in options.items() if value is not None)
    return f" ({given})" if given else ""
