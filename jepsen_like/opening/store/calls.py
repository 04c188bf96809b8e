"""The calls of a scene. Each is recorded, and each answer is held against the rules that apply to all answers.

A scene works on sessions of its own, one call after another, so it knows what every answer must show.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

from jepsen_like.opening.scenes import Call, Missed, Take
from jepsen_like.opening.store.stage import Change, Refusal, Stage
from jepsen_like.rules import store as rules
from jepsen_like.rules.rule import Rule
from raftstore import OutcomeUnknown, RaftstoreError, Reason, Rejected, Session, SessionState, Unavailable

ROUNDS_MAX = 100  # of `eventually`. The leader's timers run many times in them, because each has a commit and a pause.
ROUND_PAUSE_S = 0.05
BINDS = ("create", "reattach", "attach", "resume", "failover")
UNBINDS = ("detach", "migrate", "terminate")
TAKES = ("create", "attach", "failover")  # These make the node that is asked the owner.
STEPS = {"migrate": 2}  # how many transitions a call makes, if not one. Those of `attach` depend on what it finds.
WORD = "OPENING"  # the reason that scenes give
# What a scene's own requests can leave in a session. With any other reason, the cluster has changed it on its own.
OUR_REASONS = (None, WORD, "MIGRATION", "FAILOVER", "LATE_COMMIT")
# A healthy cluster refuses anything with these if the machine is slow.
OF_SLOW_MACHINES = (Reason.NODE_NOT_LIVE, Reason.REQUEST_EXPIRED, Reason.NOT_RELEASED)

Outcome = Session | Rejected | Unavailable | OutcomeUnknown


class Calls:
    """Makes the calls of one take."""

    def __init__(self, stage: Stage, take: Take) -> None:
        self.stage = stage
        self.take = take

    # -- changes -------------------------------------------------------------------------------------------------------

    async def create(self, node: str, *, policy: str | None = "deny", **arguments: Any) -> Session:
        """Create an attached session with a value. By default it survives a lease that a slow machine lets lapse."""
        session_id = self.stage.new_id()
        arguments = self._completed("create", {"policy": policy, "value": session_id.encode(), **arguments})
        session = _accepted(await self.send(node, "create", session_id, arguments))
        self._judge_result(node, "create", session, arguments)
        return session

    async def change(self, node: str, op: str, before: Session, **arguments: Any) -> Session:
        """Make a change that the cluster should accept. If it does not, the scene has missed."""
        return _accepted(await self.attempt(node, op, before, **arguments))

    async def attempt(self, node: str, op: str, before: Session, **arguments: Any) -> Outcome:
        """Request a change that the cluster may accept or refuse. With `create`, this revives the session."""
        arguments = self.arguments(op, before, arguments)
        outcome = await self.send(node, op, before.session_id, arguments)
        if isinstance(outcome, Session):
            self._judge_result(node, op, outcome, arguments)
            self._judge_transition(op, before, outcome, arguments)
            await self.judge_change_of_owner(before, outcome)
        return outcome

    async def refused(self, rule: Rule, due: Reason, node: str, op: str, before: Session, **arguments: Any) -> None:
        """Request a change that `rule` forbids. The cluster must refuse it as `due`, and leave the session alone."""
        session_id = before.session_id
        outcome = await self.send(node, op, session_id, self.arguments(op, before, arguments))
        if isinstance(outcome, Session):
            self.take.judge(rule, False, f"{node} accepted this {op}, but {due} was due", session_id)
        refusal = rejection(outcome)
        if refusal.reason is Reason.SESSION_EXPIRED:  # A read shows that only after the sweep.
            raise Missed(f"the scene took so long that {session_id} has expired")
        await self.unchanged(node, before)
        gave_another = f"{node} refused this {op} with {refusal.reason}, but {due} was due"
        self.take.judge(rules.REASON, refusal.reason is due, gave_another, session_id)
        self.take.judge(rule, True, "")

    async def unchanged(self, node: str, before: Session, rule: Rule = rules.NO_EFFECT) -> None:
        """Require that the session is as before, after requests that must not have taken effect."""
        now = await self.get(node, before.session_id)
        if now.reason not in (before.reason, *OUR_REASONS):
            raise Missed(f"the cluster changed {now.session_id} meanwhile: {now.reason}")
        changed = f"the session has changed, although no request was accepted since it was {_words(before)}"
        self.take.judge(rule, (now, now.value) == (before, before.value), changed, now.session_id)

    def arguments(self, op: str, before: Session, given: dict[str, Any]) -> dict[str, Any]:
        """Return the arguments of a valid call, except for those that are `given`."""
        expects = {"create": False} if op == "attach" else {"expected_version": before.state_version}
        policy = {"policy": "deny"} if op == "create" else {}
        return self._completed(op, {**expects, **policy, **given})

    def _completed(self, op: str, given: dict[str, Any]) -> dict[str, Any]:
        if op in BINDS:
            return {"binding": self.stage.new_binding(), **given}
        if op == "set_value":
            return {"value": self.stage.new_id().encode(), **given}
        return {"reason": WORD, **given} if op in ("detach", "terminate") else given

    async def send(self, node: str, op: str, session_id: str, arguments: dict[str, Any]) -> Outcome:
        """Request a change, and return the node's answer without judging it."""
        shown = "".join(f" {name}={_argument(value)}" for name, value in arguments.items() if value is not None)
        call = self.stage.clients[node].op(op, session_id, **arguments)
        try:
            session = (await self._recorded(op, node, session_id, call, shown)).session
        except Rejected as refusal:
            if op != "attach":  # It refuses on its own, before the cluster sees a request.
                self.stage.refusals.append(Refusal(node, session_id, refusal.reason))
            return refusal
        except (Unavailable, OutcomeUnknown) as outcome:
            return outcome
        self.stage.changes.append(Change(node, session))
        return session

    # -- what holds for every accepted change --------------------------------------------------------------------------

    def _judge_result(self, node: str, op: str, after: Session, arguments: dict[str, Any]) -> None:
        judge = self.take.judge
        about = after.session_id
        if op in TAKES:
            judge(rules.ONLY_OWNER, after.owner == node, f"{node} accepted this {op} for {after.owner}", about)
        if op in BINDS + UNBINDS:
            binding = arguments.get("binding")
            is_so = after.binding == binding and (after.state is SessionState.ATTACHED) == (binding is not None)
            judge(rules.ONE_BINDING, is_so, f"this {op} should have left {_argument(binding)} as the binding", about)
        if "value" in arguments:
            judge(rules.VALUE, after.value == arguments["value"], f"this {op} did not store its value", about)
        if op == "create":
            lasts_ms = after.expires_at_ms - after.created_at_ms
            ttl_ms = arguments.get("ttl_ms", self.stage.ttl_default_ms)
            judge(rules.TTL, lasts_ms == ttl_ms, f"the session expires after {lasts_ms} ms, and not {ttl_ms}", about)
            self._judge_policy(op, after, arguments.get("policy") or self.stage.policy)

    def _judge_policy(self, op: str, after: Session, due: str) -> None:
        """A wrong policy convicts. The right one is no trial, because only the loss of an owner shows its effect."""
        if after.policy != due:
            rule = rules.DENY if due == "deny" else rules.TERMINATE
            self.take.judge(rule, False, f"this {op} gave the session the policy {after.policy}", after.session_id)

    def _judge_transition(self, op: str, before: Session, after: Session, arguments: dict[str, Any]) -> None:
        judge = self.take.judge
        about = after.session_id
        steps = after.state_version - before.state_version
        is_right = steps > 0 if op == "attach" else steps == STEPS.get(op, 1)
        judge(rules.VERSION_STEP, is_right, f"this {op} changed version {before.state_version} by {steps}", about)
        if op == "create" or after.owner != before.owner:
            judge(rules.EPOCH, after.epoch > before.epoch, f"the epoch before this {op} was {before.epoch}", about)
        elif after.epoch < before.epoch:
            judge(rules.EPOCH, False, f"this {op} lowered the epoch from {before.epoch}", about)
        if op in ("create", "terminate"):
            return
        self._judge_policy(op, after, before.policy)
        if "value" not in arguments:
            judge(rules.VALUE, after.value == before.value, f"this {op} changed the session's value", about)
        if op != "renew":
            moved_ms = after.expires_at_ms - before.expires_at_ms
            judge(rules.TTL, not moved_ms, f"this {op} moved the session's expiry by {moved_ms} ms", about)

    async def judge_change_of_owner(self, before: Session, after: Session) -> None:
        """Require that a previous owner has stopped. One that cannot be asked now is asked when it returns."""
        if after.owner != before.owner and self.stage.can_answer(before.owner):
            await self.does_not_act(rules.NEVER_TWO, before.owner, after, f"{after.owner} had become its owner")

    # -- questions -----------------------------------------------------------------------------------------------------

    async def get(self, node: str, session_id: str, timeout_ms: int | None = None) -> Session:
        call = self.stage.clients[node].get(session_id, timeout_ms=timeout_ms)
        return await self._recorded("get", node, session_id, call)

    async def owns(self, node: str, session_id: str) -> bool:
        call = self.stage.clients[node].owns(session_id)
        return await self._recorded("owns", node, session_id, call)

    async def does_not_act(self, rule: Rule, node: str, session: Session, after: str) -> None:
        """Require that the node does not claim the session, which `rule` forbids `after` what the scene has seen."""
        acts = await self.owns(node, session.session_id)
        self.take.judge(rule, not acts, f"{node} acted for the session after {after}", session.session_id)

    async def promised_until_s(self, node: str, session_id: str, for_ms: int) -> float | None:
        """Return the `time.monotonic()` until which the node promises to own the session, or None if it does not."""
        asked_s = time.monotonic()
        call = self.stage.clients[node].promise(session_id, for_ms=for_ms)
        answer = await self._recorded("promise", node, session_id, call)
        return asked_s + answer["valid_ms"] / 1_000 if answer["owns"] else None

    async def lease_until_s(self, node: str, about: str) -> float:
        """Return the `time.monotonic()` until which the node claims to have its lease."""
        asked_s = time.monotonic()
        left_ms = (await self.stage.clients[node].status())["lease_remaining_ms"]
        self.take.step(f"status at {node}: {left_ms} ms of its lease are left", about, asked_s, Call("status", node))
        return asked_s + left_ms / 1_000

    async def cluster_time_ms(self, node: str) -> int:
        """Commit an entry, and return its time. All later entries have this time or a later one."""
        return (await self.stage.clients[node].create(self.stage.new_id(), policy="deny")).created_at_ms

    async def eventually(self, node: str, holds: Callable[[], Awaitable[bool]]) -> bool:
        """Return whether the cluster brings something about on its own, while it commits for `node`.

        This counts commits and not seconds, so a slow machine gets more time.
        """
        for _ in range(ROUNDS_MAX):
            if await holds():
                return True
            await self.cluster_time_ms(node)
            await asyncio.sleep(ROUND_PAUSE_S)
        return False

    async def _recorded[T](self, f: str, node: str, session_id: str, call: Awaitable[T], arguments: str = "") -> T:
        what = f"{f} {session_id}{arguments} at {node}"
        began_s = time.monotonic()
        try:
            answer = await call
        except RaftstoreError as problem:
            self.take.step(f"{what}: {_words(problem)}", session_id, began_s, _drawn(f, node, problem))
            raise
        result = getattr(answer, "session", answer)
        self.take.step(f"{what}: {_words(result)}", session_id, began_s, _drawn(f, node, result))
        return answer


def rejection(outcome: Outcome) -> Rejected:
    """Return the cluster's refusal. The scene has missed if there is none, or if slowness may be its only cause."""
    if isinstance(outcome, Rejected) and outcome.reason not in OF_SLOW_MACHINES:
        return outcome
    raise Missed(f"a refusal was due, but the answer was {_words(outcome)}")


def _accepted(outcome: Outcome) -> Session:
    if isinstance(outcome, Session):
        return outcome
    raise outcome


def _argument(value: object) -> str:
    return value.decode() if isinstance(value, bytes) else str(getattr(value, "transport_id", value))


def _drawn(f: str, node: str, answer: object) -> Call:
    if isinstance(answer, Session):
        shown = {"owner": answer.owner, "epoch": answer.epoch, "state_version": answer.state_version}
        return Call(f, node, "ok", {**shown, "state": answer.state.name})
    if isinstance(answer, Rejected | Unavailable):
        return Call(f, node, "fail", {"reason": str(answer.reason)})
    return Call(f, node, "info" if isinstance(answer, RaftstoreError) else "ok")


def _words(answer: object) -> str:
    if isinstance(answer, Session):
        return f"{answer.state.name} at {answer.owner}, version {answer.state_version}, epoch {answer.epoch}"
    if isinstance(answer, Rejected | Unavailable):
        return str(answer.reason)
    return "outcome unknown" if isinstance(answer, OutcomeUnknown) else str(answer)
