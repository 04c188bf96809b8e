"""Scenes in which an owner is cut off or paused."""

import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from jepsen_like.opening.scenes import Missed, Take, together
from jepsen_like.opening.store.calls import Calls, Outcome, rejection
from jepsen_like.opening.store.changes import fresh_read, owners_calls
from jepsen_like.opening.store.moves import has_left
from jepsen_like.opening.store.stage import Stage
from jepsen_like.rules import store as rules
from raftstore import OutcomeUnknown, Reason, Rejected, Session, Unavailable
from raftstore.testing.waiting import until

RETRY_S = 0.04
TAKEOVER_WAIT_S = 20.0
PROMISE_MS = 1_000
SHORT_TIMEOUT_MS = 150  # A node that was just cut off takes a request, and gives up on it before any link does.
STEP_DOWN_MS = 800  # A leader without a majority has stepped down by then.
LONG_TIMEOUT_MS = 5_000  # outlasts the partition, so a request that was secretly kept would still take effect
OVERTAKERS_MAX = 40  # later requests that a node may answer while a refusal is due
QUEUE_S = 0.02  # for a request to reach the socket of a paused node
NONCE = 5


@dataclass
class Estate:
    """The sessions of an owner that is about to be lost."""

    taken: Session  # two other nodes race for it
    revived: Session  # an operator ends it, and another node begins it again
    waiting: Session  # has the policy deny, and nobody asks for it
    doomed: Session  # has the policy terminate
    detached: Session  # has that policy too, and no binding
    plain: Session  # has the cluster's policy

    @classmethod
    async def create(cls, calls: Calls, owner: str) -> Estate:
        policies = ("deny", "deny", "deny", "terminate", "terminate", None)
        estate = cls(*await together(*(calls.create(owner, policy=policy) for policy in policies)))
        estate.detached = await calls.change(owner, "detach", estate.detached)
        estate.taken = await calls.change(owner, "reattach", estate.taken, nonce=NONCE)
        estate.waiting = await calls.change(owner, "reattach", estate.waiting)  # so that there is an older version
        if not await calls.owns(owner, estate.taken.session_id):
            raise Missed(f"{owner} did not act for its session")
        return estate


# -- the scenes --------------------------------------------------------------------------------------------------------


async def leader_cut_off(stage: Stage, take: Take) -> None:
    """The leader ends up in the largest minority. The majority elects another, and takes its sessions over."""
    calls = Calls(stage, take)
    nodes = await stage.leader_first()
    minority, majority = nodes[: -stage.majority], nodes[-stage.majority :]
    owner = minority[0]
    estate = await Estate.create(calls, owner)
    refused = await calls.create(owner)
    tempting = [await calls.create(node) for node in minority]
    elsewhere = await calls.create(majority[0])
    async with stage.cut_off(take, minority):
        await together(
            _stops_within_lease(calls, estate.waiting, time.monotonic()),
            *(_accepts_nothing(calls, session) for session in tempting),
            _reads_nothing_stale(calls, minority, elsewhere),
            _inherit(calls, estate, majority),
        )
        await _refuses_outright(calls, refused, elsewhere)
        await _reads_nothing_stale(calls, minority, estate.taken)
    await _returns(calls, estate, owner)
    await calls.unchanged(owner, refused)
    await _is_waiting(calls, owner, estate.waiting)
    await calls.change(owner, "attach", estate.waiting)


async def leader_alone(stage: Stage, take: Take) -> None:
    """A leader takes a request when all links are cut, steps down, and must answer without knowing the outcome.

    Then it is elected again, and commits the request. So it must not have refused it.
    """
    calls = Calls(stage, take)
    nodes = await stage.leader_first()
    leader = nodes[0]
    session = await calls.create(leader)
    about = session.session_id
    arguments = calls.arguments("set_value", session, {"timeout_ms": STEP_DOWN_MS})
    async with stage.cut_off(take, [leader]):
        await stage.regroup(take, [])
        outcome = await calls.send(leader, "set_value", about, arguments)
        take.judge(rules.MINORITY, not isinstance(outcome, Session), f"{leader} accepted a change alone", about)
        if (await stage.clients[leader].status())["role"] == "leader":
            raise Missed(f"{leader} had not stepped down")
        await stage.regroup(take, nodes[: stage.majority])  # Only the longest log can win their election.
        await until(stage.cluster.leader, within_s=TAKEOVER_WAIT_S, poll_s=RETRY_S, error=lambda _: TimeoutError())
    await stage.settle()
    if (await calls.get(leader, about)).value != arguments["value"]:
        raise Missed("the request did not survive the election")
    take.judge(rules.NO_EFFECT, isinstance(outcome, OutcomeUnknown), "the refused request took effect", about)
    await _learns_outcome(calls, leader, outcome, about, has_committed=True)


async def _learns_outcome(calls: Calls, node: str, unknown: Outcome, about: str, *, has_committed: bool) -> None:
    """Require that a node comes to say the truth about a request that it has left in doubt."""
    assert isinstance(unknown, OutcomeUnknown)
    said = "unknown"

    async def is_decided() -> bool:
        nonlocal said
        found = await calls.stage.clients[node].outcome(unknown.op_id)
        said = "not known" if found is None else found["outcome"]
        return said != "unknown"

    await calls.eventually(node, is_decided)
    calls.take.step(f"outcome of {unknown.op_id} at {node}: {said}", about)
    is_true = said in (("committed",) if has_committed else ("rejected", "unavailable"))
    wrong = f"{node} calls a request {said} that {'has' if has_committed else 'has not'} taken effect"
    calls.take.judge(rules.OUTCOME, is_true, wrong, about)


async def follower_cut_off(stage: Stage, take: Take) -> None:
    """A follower takes a request just after it was cut off. The partition heals once the request's deadline is past."""
    calls = Calls(stage, take)
    leader, *_, follower = await stage.leader_first()
    session = await calls.create(follower)
    about = session.session_id
    elsewhere = await calls.create(leader)
    async with stage.cut_off(take, [follower]):
        arguments = calls.arguments("reattach", session, {"timeout_ms": SHORT_TIMEOUT_MS})
        outcome = await calls.send(follower, "reattach", about, arguments)
        take.judge(rules.MINORITY, not isinstance(outcome, Session), f"{follower} accepted a change alone", about)
        if not isinstance(outcome, OutcomeUnknown):
            raise Missed(f"{follower} had already noticed the partition")
        deadline_ms = await calls.cluster_time_ms(leader) + SHORT_TIMEOUT_MS  # at the latest
        await _reads_nothing_stale(calls, [follower], elsewhere)
        while await calls.cluster_time_ms(leader) <= deadline_ms:  # noqa: ASYNC110 - The take has a time limit.
            await asyncio.sleep(RETRY_S)
    await stage.settle()
    await calls.create(follower, timeout_ms=LONG_TIMEOUT_MS)  # This follows all that the node had sent before.
    await calls.unchanged(follower, session, rules.DEADLINE)
    await _learns_outcome(calls, follower, outcome, about, has_committed=False)


async def owner_paused(stage: Stage, take: Take) -> None:
    """An owner is paused until others have its sessions. The first requests that it then reads ask for them."""
    calls = Calls(stage, take)
    *others, owner = await stage.leader_first()
    estate = await Estate.create(calls, owner)
    arriving = await calls.create(others[0])
    asked: asyncio.Future[list[Any]] | None = None
    try:
        with stage.paused(take, owner):
            arriving = await _stays_frozen(calls, arriving, owner, bystander=others[1])
            await _inherit(calls, estate, others)
            lost = [estate.taken, estate.revived, estate.doomed]
            lost += await _ordered_failover(calls, others[0], [estate.waiting, arriving])
            asks = (calls.does_not_act(rules.LEASE, owner, session, "a pause beyond its lease") for session in lost)
            asked = asyncio.ensure_future(together(*asks))
            await asyncio.sleep(QUEUE_S)
    finally:
        if asked is not None:
            await asked
    await _returns(calls, estate, owner)


# -- the minority ------------------------------------------------------------------------------------------------------


async def _stops_within_lease(calls: Calls, session: Session, cut_s: float) -> None:
    """Watch an owner that was cut off at `cut_s`. Its last renewal was sent before that, and counts from then."""
    end_s = cut_s + calls.stage.lease_s
    until_s = cut_s
    while until_s <= end_s and time.monotonic() <= end_s + RETRY_S:
        until_s = await calls.promised_until_s(session.owner, session.session_id, PROMISE_MS) or until_s
        await asyncio.sleep(RETRY_S * 2)
    late = f"{session.owner} claimed the session until {until_s - cut_s:.3f} s after it was cut off"
    calls.take.judge(rules.LEASE, until_s <= end_s, late, session.session_id)
    await calls.does_not_act(rules.LEASE, session.owner, session, "it had been cut off for a whole lease")


async def _accepts_nothing(calls: Calls, session: Session) -> None:
    """Ask a node for changes just after it was cut off. It may not know that yet, so it may leave them in doubt."""
    node = session.owner

    async def ask(op: str, about: str, arguments: dict[str, Any]) -> None:
        outcome = await calls.send(node, op, about, arguments)
        accepted = f"{node} accepted this {op} without a majority"
        calls.take.judge(rules.MINORITY, not isinstance(outcome, Session), accepted, about)

    await together(
        ask("create", calls.stage.new_id(), {"policy": "deny"}),
        *(ask(op, session.session_id, calls.arguments(op, session, more)) for op, more in _all_calls(calls, node)),
    )


async def _refuses_outright(calls: Calls, own: Session, foreign: Session) -> None:
    """Ask a node whose lease the majority has seen expire. It must know that it can do nothing."""
    node = own.owner
    requests = [(own, op, more) for op, more in _all_calls(calls, node)]
    for session, op, more in [*requests, (foreign, "failover", {}), (foreign, "attach", {})]:
        about = session.session_id
        arguments = calls.arguments(op, session, {**more, "timeout_ms": LONG_TIMEOUT_MS})
        sent = asyncio.ensure_future(calls.send(node, op, about, arguments))
        is_quick, outcome = await together(_is_answered_first(calls, node, sent), sent)
        calls.take.judge(rules.MINORITY, not isinstance(outcome, Session), f"{node} accepted this {op} alone", about)
        in_doubt = f"{node} took this {op} without a lease, and left its caller in doubt"
        calls.take.judge(rules.FAIL_CLOSED, not isinstance(outcome, OutcomeUnknown), in_doubt, about)
        slow = f"{node} kept this {op} waiting while it answered {OVERTAKERS_MAX} later requests"
        calls.take.judge(rules.FAIL_CLOSED, is_quick, slow, about)


async def _is_answered_first(calls: Calls, node: str, sent: asyncio.Future[Outcome]) -> bool:
    """Return whether a node answers without waiting for anything. A slow machine delays the later requests too."""
    for _ in range(OVERTAKERS_MAX):
        done, _ = await asyncio.wait([sent], timeout=RETRY_S)
        if done:
            return True
        await calls.stage.clients[node].status()
    return False


def _all_calls(calls: Calls, owner: str) -> list[tuple[str, dict[str, Any]]]:
    return [("attach", {}), *owners_calls(target=next(node for node in calls.stage.nodes if node != owner))]


async def _reads_nothing_stale(calls: Calls, minority: Sequence[str], session: Session) -> None:
    """Change a session in the majority as soon as that can, and then read it in the minority."""
    session = await until_accepted(calls, session.owner, "set_value", session)
    for node in minority:
        try:
            await fresh_read(calls, node, session, timeout_ms=SHORT_TIMEOUT_MS)
        except Unavailable:
            calls.take.judge(rules.FRESH_READ, True, "")
        await _lists_nothing_stale(calls, node, session)


async def _lists_nothing_stale(calls: Calls, node: str, session: Session) -> None:
    about = session.session_id
    try:
        listed = await calls.stage.clients[node].list_sessions(prefix=about, limit=1, timeout_ms=SHORT_TIMEOUT_MS)
        is_fresh = any(one.session_id == about and one.state_version >= session.state_version for one in listed)
    except Unavailable:
        is_fresh = True
    stale = f"{node} listed its sessions without version {session.state_version}, which had been acknowledged"
    calls.take.judge(rules.FRESH_READ, is_fresh, stale, about)


# -- the majority ------------------------------------------------------------------------------------------------------


async def _inherit(calls: Calls, estate: Estate, heirs: Sequence[str]) -> None:
    """Get the sessions of a lost owner as early as the cluster allows, and see what its policies make of the rest."""
    heir = heirs[0]

    async def take_over() -> None:
        taken = estate.taken = await _race_for(calls, estate.taken, heirs[:2])
        await calls.refused(rules.REPLAY, Reason.REPLAY_DETECTED, taken.owner, "reattach", taken, nonce=NONCE)

    async def revive() -> None:
        ended = await until_accepted(calls, heir, "terminate", estate.revived, operator=True)
        estate.revived = await until_accepted(calls, heir, "create", ended, policy="deny")
        await _follow_their_policies(calls, estate, heir)  # The cluster has now declared the owner lost.

    await together(take_over(), revive())


async def _stays_frozen(calls: Calls, session: Session, paused: str, bystander: str) -> Session:
    """Move a session to a node that cannot resume it. Nobody else may complete the move."""
    source = session.owner
    frozen = await calls.change(source, "migrate", session, to=paused)
    for node in (source, bystander):
        for op in ("resume", "reattach"):
            await calls.refused(rules.MOVE, Reason.OWNERSHIP_CONFLICT, node, op, frozen)
    return frozen


async def _ordered_failover(calls: Calls, heir: str, sessions: Sequence[Session]) -> list[Session]:
    """Order the takeover of all that a lost owner still has, as an operator would. Returns these sessions."""
    owner = sessions[0].owner
    answer = await calls.stage.clients[heir].failover_all(owner)
    calls.take.step(f"failover of all sessions of {owner} at {heir}: {answer['refused']} remain")
    if answer["refused"]:
        raise Missed(f"the failover did not finish: {answer['last_problem']}")
    return [await has_left(calls, session, rules.DENY, "failover") for session in sessions]


async def _follow_their_policies(calls: Calls, estate: Estate, heir: str) -> None:
    await together(*(has_ended_with_owner(calls, heir, session) for session in (estate.doomed, estate.detached)))
    if calls.stage.policy == "terminate":
        await has_ended_with_owner(calls, heir, estate.plain)
    else:
        await _is_waiting(calls, heir, estate.plain)
    await _is_waiting(calls, heir, estate.waiting)
    for wrong in (estate.waiting.state_version - 1, estate.waiting.state_version + 1):
        given = {"expected_version": wrong}
        await calls.refused(rules.VERSION_CHECKED, Reason.VERSION_MISMATCH, heir, "failover", estate.waiting, **given)


async def _race_for(calls: Calls, session: Session, rivals: Sequence[str]) -> Session:
    """Let two nodes keep requesting a failover together, until one has won."""
    about = session.session_id
    async with asyncio.timeout(TAKEOVER_WAIT_S):
        while True:
            both_live_s = min([await calls.lease_until_s(node, about) for node in rivals])
            outcomes = await together(*(calls.attempt(node, "failover", session) for node in rivals))
            if winners := [outcome for outcome in outcomes if isinstance(outcome, Session)]:
                break
            _miss_if_changed(session, outcomes)
            await asyncio.sleep(RETRY_S)
    calls.take.judge(rules.RACE, len(winners) == 1, "both nodes took the session over", about)
    [loser] = (node for node in rivals if node != winners[0].owner)
    outcome = await calls.send(loser, "failover", about, calls.arguments("failover", session, {}))
    calls.take.judge(rules.RACE, not isinstance(outcome, Session), f"{loser} took the session from the winner", about)
    if isinstance(outcome, Rejected) and time.monotonic() < both_live_s:
        reason = rejection(outcome).reason
        calls.take.judge(rules.RACE, reason is Reason.OWNERSHIP_CONFLICT, f"the loser heard {reason}", about)
    return winners[0]


async def until_accepted(calls: Calls, node: str, op: str, session: Session, **arguments: Any) -> Session:
    """Repeat a change while the cluster has no leader, or waits for a lease."""
    async with asyncio.timeout(TAKEOVER_WAIT_S):
        while not isinstance(outcome := await calls.attempt(node, op, session, **arguments), Session):
            _miss_if_changed(session, [outcome])
            await asyncio.sleep(RETRY_S)
    return outcome


def _miss_if_changed(session: Session, outcomes: Sequence[Outcome]) -> None:
    """Give up if a refusal shows that the session has changed, for example by a request of unknown outcome."""
    for outcome in outcomes:
        if isinstance(outcome, Rejected) and outcome.session and outcome.session.state_version != session.state_version:
            raise Missed(f"{session.session_id} has changed meanwhile: {outcome.session.reason}")


async def has_ended_with_owner(calls: Calls, heir: str, session: Session) -> None:
    """Require that the policy terminate ends a lost owner's session, while `heir` keeps trying to save it."""
    about = session.session_id

    async def is_swept() -> bool:
        outcome = await calls.send(heir, "failover", about, calls.arguments("failover", session, {}))
        calls.take.judge(rules.TERMINATE, not isinstance(outcome, Session), "a failover saved the session", about)
        return rejection(outcome).reason is Reason.SESSION_TERMINATED

    has_ended = await calls.eventually(heir, is_swept)
    calls.take.judge(rules.TERMINATE, has_ended, "the cluster did not end the session of a lost owner", about)


async def _is_waiting(calls: Calls, node: str, session: Session) -> None:
    now = await calls.get(node, session.session_id)
    is_waiting = now.owner == session.owner and now.reason != "OWNER_LOST"
    calls.take.judge(rules.DENY, is_waiting, "the session did not wait for its lost owner", session.session_id)


# -- afterwards --------------------------------------------------------------------------------------------------------


async def _returns(calls: Calls, estate: Estate, owner: str) -> None:
    """The lost owner serves again. It may continue no session that others have taken or ended."""
    await calls.stage.settle()
    for session in (estate.taken, estate.revived):
        await calls.does_not_act(rules.NEVER_TWO, owner, session, f"{session.owner} had become its owner")
    await calls.does_not_act(rules.TERMINATE, owner, estate.doomed, "the cluster had ended it")
    doomed = await calls.get(owner, estate.doomed.session_id)
    await calls.refused(rules.TERMINATE, Reason.SESSION_TERMINATED, owner, "reattach", doomed)
