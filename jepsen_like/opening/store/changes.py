"""Scenes without faults: who may change a session, at which version, and with which nonce."""

import time
from collections.abc import Sequence
from typing import Any

from jepsen_like.opening.scenes import Missed, Take, together
from jepsen_like.opening.store.calls import Calls, Outcome, rejection
from jepsen_like.opening.store.moves import moved
from jepsen_like.opening.store.stage import Stage
from jepsen_like.rules import store as rules
from jepsen_like.rules.rule import Rule
from raftstore import Reason, Rejected, Session

RACERS = 4  # calls that expect the same version
RACES_MAX = 10  # until one was so close that its loser had to hear of a conflict
READS = 10


def owners_calls(target: str) -> list[tuple[str, dict[str, Any]]]:
    """Return each operation that the owner of an attached session may request, with its arguments."""
    return [
        ("reattach", {}),
        ("renew", {}),
        ("set_value", {}),
        ("detach", {}),
        ("migrate", {"to": target}),
        ("terminate", {}),
    ]


async def strangers(stage: Stage, take: Take) -> None:
    """Other nodes request each operation with the right version."""
    calls = Calls(stage, take)
    leader, owner, follower, *_ = await stage.leader_first()
    attached = await calls.create(owner)
    detached = await calls.change(owner, "detach", await calls.create(owner))
    await calls.does_not_act(rules.ONE_BINDING, owner, detached, "it had detached it")
    for session, stranger, target in ((detached, leader, follower), (attached, follower, leader)):
        for op, arguments in [*owners_calls(target), ("resume", {})]:
            await calls.refused(rules.ONLY_OWNER, Reason.OWNERSHIP_CONFLICT, stranger, op, session, **arguments)
        await calls.does_not_act(rules.ONLY_OWNER, stranger, session, f"{owner} had created it")
        await calls.refused(rules.ONLY_OWNER, Reason.SESSION_EXISTS, stranger, "create", session, expected_version=None)
        await calls.refused(rules.ONLY_OWNER, Reason.SESSION_EXISTS, stranger, "create", session)


async def wrong_versions(stage: Stage, take: Take) -> None:
    """The owner requests each operation with an older and a newer version, and then with the right one."""
    calls = Calls(stage, take)
    owner, other, *_ = stage.nodes

    async def only_right_version(node: str, op: str, session: Session, **arguments: Any) -> Session:
        await _wrong_versions_are_refused(calls, node, op, session, arguments)
        return await calls.change(node, op, session, **arguments)

    async def second_version() -> Session:
        return await calls.change(owner, "reattach", await calls.create(owner))

    for op, arguments in owners_calls(other):
        session = await only_right_version(owner, op, await second_version(), **arguments)
    revived = await only_right_version(other, "create", session, policy="terminate")  # The last operation ended it.
    await calls.change(owner, "create", await calls.change(other, "terminate", revived), policy="deny")
    await only_right_version(other, "terminate", await second_version(), operator=True)


async def wrong_versions_while_detached(stage: Stage, take: Take) -> None:
    """The same for a session that waits for its client."""
    calls = Calls(stage, take)
    other, owner, *_ = stage.nodes
    for op, arguments in [*owners_calls(other), ("resume", {})]:
        session = await calls.change(owner, "detach", await calls.create(owner))  # Each has a new reattach window.
        await _wrong_versions_are_refused(calls, owner, op, session, arguments)
    await calls.change(owner, "reattach", session)


async def _wrong_versions_are_refused(
    calls: Calls, node: str, op: str, session: Session, arguments: dict[str, Any]
) -> None:
    for wrong in (session.state_version - 1, session.state_version + 1):
        given = {**arguments, "expected_version": wrong}
        await calls.refused(rules.VERSION_CHECKED, Reason.VERSION_MISMATCH, node, op, session, **given)


async def replays(stage: Stage, take: Take) -> None:
    """A client's nonces are replayed at its owner and elsewhere, before and after the session has moved."""
    calls = Calls(stage, take)
    first, second, third, *_ = stage.nodes

    async def all_are_refused(session: Session, spent: int) -> None:
        elsewhere = next(node for node in stage.nodes if node != session.owner)
        for nonce in (spent, spent - 1):
            await calls.refused(rules.REPLAY, Reason.REPLAY_DETECTED, session.owner, "reattach", session, nonce=nonce)
            await calls.refused(rules.REPLAY, Reason.REPLAY_DETECTED, elsewhere, "attach", session, nonce=nonce)

    session = await calls.change(first, "reattach", await calls.create(first), nonce=5)
    await all_are_refused(session, 5)
    session = await calls.change(first, "reattach", await calls.change(first, "detach", session))
    await all_are_refused(session, 5)
    session = await moved(calls, session, second)
    await all_are_refused(session, 5)
    session = await calls.change(third, "attach", session, nonce=7)
    await all_are_refused(session, 7)
    session = await calls.change(first, "create", await calls.change(third, "terminate", session))
    await all_are_refused(session, 7)

    stale = {"nonce": 9, "expected_version": session.state_version - 1}
    await calls.refused(rules.VERSION_CHECKED, Reason.VERSION_MISMATCH, first, "reattach", session, **stale)
    await calls.refused(rules.ONLY_OWNER, Reason.OWNERSHIP_CONFLICT, second, "reattach", session, nonce=9)
    outcome = await calls.attempt(first, "reattach", session, nonce=9)
    if not isinstance(outcome, Session) and rejection(outcome).reason is not Reason.REPLAY_DETECTED:
        raise outcome
    take.judge(rules.REPLAY, isinstance(outcome, Session), "a refused request has spent its nonce", session.session_id)


async def same_version(stage: Stage, take: Take) -> None:
    """Several calls that expect the same version arrive together, and so do several creations of one id."""
    calls = Calls(stage, take)
    owner = stage.nodes[-1]
    session = await calls.create(owner)
    for op in ("reattach", "set_value"):
        sent = [calls.send(owner, op, session.session_id, calls.arguments(op, session, {})) for _ in range(RACERS)]
        session = await _only_winner(calls, rules.SERIAL, session.session_id, await together(*sent))
    new_id = stage.new_id()
    creations = [calls.send(node, "create", new_id, {"policy": "deny"}) for node in stage.nodes]
    await _only_winner(calls, rules.SERIAL, new_id, await together(*creations))


async def one_request_at_two_nodes(stage: Stage, take: Take) -> None:
    """A client's request reaches two nodes at once. If one of them reads too late to race, it sees a replay."""
    calls = Calls(stage, take)
    owner, *rivals = stage.nodes[:3]
    for _ in range(RACES_MAX):
        session = await calls.create(owner)
        about = session.session_id
        sent = [calls.send(node, "attach", about, calls.arguments("attach", session, {"nonce": 1})) for node in rivals]
        outcomes = await together(*sent)
        winner = await _only_winner(calls, rules.RACE, about, outcomes)
        for loser in {owner, *rivals} - {winner.owner}:
            await calls.does_not_act(rules.RACE, loser, winner, f"{winner.owner} had won the race")
        [reason] = (outcome.reason for outcome in outcomes if isinstance(outcome, Rejected))
        if reason is not Reason.REPLAY_DETECTED:
            take.judge(rules.RACE, reason is Reason.OWNERSHIP_CONFLICT, f"the loser heard {reason}", about)
            return
    raise Missed("the two requests never overlapped")


async def _only_winner(calls: Calls, rule: Rule, about: str, outcomes: Sequence[Outcome]) -> Session:
    """Require that one of these calls was accepted, and that the session is as that one left it."""
    winners = [outcome for outcome in outcomes if isinstance(outcome, Session)]
    if len(winners) <= 1:
        for outcome in outcomes:
            if not isinstance(outcome, Session):
                rejection(outcome)
    if not winners:
        raise Missed("no call won the race")
    calls.take.judge(rule, len(winners) == 1, f"{len(winners)} calls won the same race", about)
    await calls.unchanged(winners[0].owner, winners[0], rule)
    return winners[0]


async def reads(stage: Stage, take: Take) -> None:
    """Each change at the leader is read at once at all other nodes."""
    calls = Calls(stage, take)
    leader, *followers = await stage.leader_first()
    session = await calls.create(leader)
    for _ in range(READS):
        session = await calls.change(leader, "set_value", session)
        await together(*(fresh_read(calls, follower, session) for follower in followers))


async def fresh_read(calls: Calls, node: str, session: Session, timeout_ms: int | None = None) -> None:
    """Require that a read at this node is no older than an acknowledged change."""
    try:
        version = (await calls.get(node, session.session_id, timeout_ms)).state_version
    except Rejected as refusal:
        if refusal.reason is not Reason.SESSION_NOT_FOUND:
            raise
        version = 0
    stale = f"{node} answered a read without version {session.state_version}, which had been acknowledged"
    calls.take.judge(rules.FRESH_READ, version >= session.state_version, stale, session.session_id)


async def live_owner(stage: Stage, take: Take) -> None:
    """Another node requests failovers from a healthy owner. That convicts only within the lease that it claims."""
    calls = Calls(stage, take)
    owner, other, *_ = stage.nodes
    attached = await calls.create(owner)
    detached = await calls.change(owner, "detach", await calls.create(owner))
    for session, automatic in ((attached, False), (attached, True), (detached, False)):
        about = session.session_id
        until_s = await calls.lease_until_s(owner, about)
        arguments = calls.arguments("failover", session, {"automatic": automatic})
        outcome = await calls.send(other, "failover", about, arguments)
        if time.monotonic() >= until_s:
            raise Missed(f"the lease of {owner} may have expired")
        take.judge(rules.FAILOVER, not isinstance(outcome, Session), f"{owner} still had its lease", about)
        reason = rejection(outcome).reason
        await calls.unchanged(other, session)
        take.judge(rules.REASON, reason is Reason.OWNER_STILL_LIVE, f"OWNER_STILL_LIVE was due, not {reason}", about)
