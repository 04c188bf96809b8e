"""Scenes without faults in which an owner hands sessions over."""

import asyncio
import time

from jepsen_like.opening.scenes import Missed, Take, together
from jepsen_like.opening.store.calls import Calls, Outcome
from jepsen_like.opening.store.stage import Stage
from jepsen_like.rules import store as rules
from jepsen_like.rules.rule import Rule
from raftstore import Reason, Rejected, Session, SessionState

PROMISE_MS = 400
MOVES_MAX = 30  # until a reattach has met a frozen session, which lasts for about one commit
REATTACHERS = 3  # for each of the two nodes, so that one of their calls is always in flight


async def moved(calls: Calls, session: Session, target: str) -> Session:
    """Migrate a session, and return it once its new owner has resumed it. Nodes do that on their own."""
    about = session.session_id
    frozen = await calls.change(session.owner, "migrate", session, to=target)
    is_transferred = (frozen.state, frozen.owner) == (SessionState.FROZEN, target)
    calls.take.judge(rules.MOVE, is_transferred, f"the session should be frozen at {target}", about)
    resumed = await _thawed(calls, frozen)
    if resumed.reason is not None:
        raise Missed(f"{target} did not resume the session in time")
    is_next = (resumed.owner, resumed.state_version) == (target, frozen.state_version + 1)
    calls.take.judge(rules.MOVE, is_next, "the resume is not the step after the transfer", about)
    calls.take.judge(rules.VALUE, resumed.value == session.value, "the move changed the session's value", about)
    calls.take.judge(rules.EPOCH, resumed.epoch >= frozen.epoch, "the resume lowered the epoch", about)
    calls.take.judge(rules.TTL, resumed.expires_at_ms == session.expires_at_ms, "the resume moved the expiry", about)
    return resumed


async def _thawed(calls: Calls, session: Session) -> Session:
    async def has_thawed() -> bool:
        nonlocal session
        session = await calls.get(session.owner, session.session_id)
        return session.state is not SessionState.FROZEN

    is_thawed = await calls.eventually(session.owner, has_thawed)
    calls.take.judge(rules.MOVE, is_thawed, "the session stayed frozen", session.session_id)
    return session


async def round_trip(stage: Stage, take: Take) -> None:
    """A session visits each node by `migrate`, and then by `attach`. It gets a new value at each."""
    calls = Calls(stage, take)
    session = await calls.create(stage.nodes[-1])
    for node in stage.nodes:
        former = session.owner
        session = await moved(calls, await calls.change(former, "set_value", session), node)
        await calls.does_not_act(rules.MOVE, node, session, "a move had left it without a binding")
        await calls.refused(rules.ONLY_OWNER, Reason.OWNERSHIP_CONFLICT, former, "reattach", session)
        await calls.refused(rules.MOVE, Reason.INVALID_TRANSITION, node, "resume", session)
        session = await calls.change(node, "reattach", session)
    for nonce, node in enumerate(stage.nodes, start=1):
        session = await calls.change(session.owner, "set_value", session)
        session = await calls.change(node, "attach", session, nonce=nonce)
    await calls.refused(rules.MOVE, Reason.INVALID_TRANSITION, session.owner, "migrate", session, to=session.owner)


async def frozen_session(stage: Stage, take: Take) -> None:
    """During a move, both nodes keep requesting a binding for the version at which they own the frozen session."""
    calls = Calls(stage, take)
    target, source, *_ = await stage.leader_first()
    for _ in range(MOVES_MAX):
        session = await calls.create(source)
        outcomes = await _reattach_during_move(calls, session, target)
        was_bound = any(isinstance(outcome, Session) for outcome in outcomes)
        reasons = {outcome.reason for outcome in outcomes if isinstance(outcome, Rejected)}
        if was_bound or Reason.SESSION_FROZEN in reasons:
            take.judge(rules.FROZEN, not was_bound, "the session was bound during its move", session.session_id)
            return
    raise Missed("no reattach met a frozen session")


async def _reattach_during_move(calls: Calls, session: Session, target: str) -> list[Outcome]:
    """Return the outcomes for the two versions that only a move produces."""
    outcomes: list[Outcome] = []
    is_over = asyncio.Event()

    async def move() -> None:
        try:
            frozen = await calls.attempt(session.owner, "migrate", session, to=target)
            if isinstance(frozen, Session):  # A binding between the freeze and the transfer makes the move fail.
                await _thawed(calls, frozen)
        finally:
            is_over.set()

    async def keep_reattaching(node: str, steps: int) -> None:
        while not is_over.is_set():
            arguments = calls.arguments("reattach", session, {"expected_version": session.state_version + steps})
            outcomes.append(await calls.send(node, "reattach", session.session_id, arguments))
            if isinstance(outcomes[-1], Session):
                return

    owners = [(session.owner, 1), (target, 2)] * REATTACHERS
    await together(*(keep_reattaching(node, steps) for node, steps in owners), move())
    return outcomes


async def promises(stage: Stage, take: Take) -> None:
    """An owner promises to keep a session, and is at once asked to give it up."""
    calls = Calls(stage, take)
    other, owner, *_ = stage.nodes

    async def give_up(node: str, op: str, **arguments: object) -> None:
        session = await calls.create(owner)
        until_s = await calls.promised_until_s(owner, session.session_id, PROMISE_MS)
        if until_s is None or until_s <= time.monotonic():
            raise Missed(f"{owner} promised nothing")
        outcome = await calls.send(node, op, session.session_id, calls.arguments(op, session, arguments))
        early_ms = (until_s - time.monotonic()) * 1_000
        if not isinstance(outcome, Session):
            raise outcome
        too_early = f"this {op} returned {early_ms:.0f} ms before the promise ended"
        take.judge(rules.PROMISE, early_ms <= 0, too_early, session.session_id)

    await together(give_up(owner, "migrate", to=other), give_up(owner, "terminate"), give_up(other, "attach", nonce=1))


async def drain(stage: Stage, take: Take) -> None:
    """A follower is drained. Then it is offered sessions in every way."""
    calls = Calls(stage, take)
    other, *_, node = await stage.leader_first()
    attached = await calls.change(node, "reattach", await calls.create(node), nonce=1)
    detached = await calls.change(node, "detach", await calls.create(node))
    elsewhere = await calls.create(other)
    try:
        answer = await stage.clients[node].drain()
        take.step(f"drain at {node}: {answer['moved']} sessions moved, and {answer['remaining']} remain")
        if answer["running"] or answer["failed"] or answer["remaining"]:
            raise Missed(f"the drain did not finish: {answer['last_problem']}")
        await has_left(calls, detached, rules.DRAIN, "drain")
        attached = await has_left(calls, attached, rules.DRAIN, "drain")
        await calls.refused(rules.REPLAY, Reason.REPLAY_DETECTED, attached.owner, "reattach", attached, nonce=1)
        await calls.refused(rules.DRAIN, Reason.NODE_DRAINING, other, "migrate", elsewhere, to=node)
        created = await calls.send(node, "create", new_id := stage.new_id(), {"policy": "deny"})
        take.judge(rules.DRAIN, not isinstance(created, Session), f"{node} took a session after its drain", new_id)
    finally:
        await stage.undrain(node)


async def has_left(calls: Calls, before: Session, rule: Rule, procedure: str) -> Session:
    """Require that a procedure for all sessions of a node has moved this one. Returns it attached at its new owner."""
    judge = calls.take.judge
    about = before.session_id
    after = await calls.get(next(node for node in calls.stage.nodes if node != before.owner), about)
    if after.reason == "REATTACH_WINDOW":
        raise Missed(f"the {procedure} took longer than the reattach window")
    has_moved = after.owner != before.owner and after.state is not SessionState.TERMINATED
    judge(rule, has_moved, f"the {procedure} reported success, but did not move the session", about)
    judge(rules.EPOCH, after.epoch > before.epoch, f"the epoch before the {procedure} was {before.epoch}", about)
    judge(rules.VALUE, after.value == before.value, f"the {procedure} changed the session's value", about)
    judge(rules.TTL, after.expires_at_ms == before.expires_at_ms, f"the {procedure} moved the session's expiry", about)
    await calls.judge_change_of_owner(before, after)
    return await calls.change(after.owner, "reattach", await _thawed(calls, after))
