"""Scenes without faults in which sessions end: by their TTL, or on request."""

import asyncio

from jepsen_like.opening.scenes import Missed, Take, together
from jepsen_like.opening.store.calls import Calls, rejection
from jepsen_like.opening.store.changes import owners_calls
from jepsen_like.opening.store.moves import moved
from jepsen_like.opening.store.stage import Stage
from jepsen_like.rules import store as rules
from raftstore import Reason, Session, SessionState

# Sweeps come about twice a second. With these TTLs, some sessions are asked for between their expiry and their sweep.
TTLS_MS = (200, 370, 540)
LAST_MOMENTS_MS = 1_500  # less than the freeze timeout, the reattach window and the lease
LONG_TTL_MS = 60_000


async def expiry(stage: Stage, take: Take) -> None:
    """Each operation is requested just after its session's TTL has expired. One session was renewed in time."""
    calls = Calls(stage, take)
    owner, other, *_ = stage.nodes
    renewed = await _renewed(calls, await calls.create(owner, ttl_ms=TTLS_MS[-1]))

    async def expire_in_state(is_attached: bool) -> None:
        if not any(await together(*(_expires(calls, owner, other, ttl_ms, is_attached) for ttl_ms in TTLS_MS))):
            raise Missed("each session had been swept before its calls")

    await together(expire_in_state(is_attached=True), expire_in_state(is_attached=False))
    now = await calls.get(other, renewed.session_id)
    if await calls.cluster_time_ms(other) < renewed.expires_at_ms:
        take.judge(rules.TTL, now.reason != "TTL_EXPIRED", "it expired although it had been renewed", now.session_id)


async def _expires(calls: Calls, owner: str, other: str, ttl_ms: int, is_attached: bool) -> bool:
    """Let a session expire, and request all operations. Returns whether they came before the sweep."""
    judge = calls.take.judge
    session = await calls.create(owner, ttl_ms=ttl_ms, binding=calls.stage.new_binding() if is_attached else None)
    about = session.session_id

    async def has_expired() -> bool:
        return await calls.cluster_time_ms(owner) >= session.expires_at_ms

    async def too_late(node: str, op: str, arguments: dict[str, object]) -> Reason:
        outcome = await calls.send(node, op, about, calls.arguments(op, session, arguments))
        judge(rules.TTL, not isinstance(outcome, Session), f"{node} accepted this {op} after the TTL", about)
        reason = rejection(outcome).reason
        is_due = reason in (Reason.SESSION_EXPIRED, Reason.SESSION_TERMINATED)
        judge(rules.TTL, is_due, f"{node} refused this {op} with {reason}, as if the session were alive", about)
        return reason

    await asyncio.sleep(ttl_ms / 1_000)
    judge(rules.TTL, await calls.eventually(owner, has_expired), "cluster time stood still", about)
    _, *reasons = await together(
        calls.does_not_act(rules.TTL, owner, session, "its TTL had expired"),
        *(too_late(owner, op, arguments) for op, arguments in owners_calls(other)),
        too_late(other, "failover", {}),
    )
    await _is_swept(calls, session)
    return set(reasons) == {Reason.SESSION_EXPIRED}


async def _renewed(calls: Calls, session: Session) -> Session:
    owner = session.owner
    before_ms = await calls.cluster_time_ms(owner)
    session = await calls.change(owner, "renew", session, ttl_ms=LONG_TTL_MS)
    after_ms = await calls.cluster_time_ms(owner)
    is_exact = before_ms <= session.expires_at_ms - LONG_TTL_MS <= after_ms
    wrong = f"a renewal between {before_ms} and {after_ms} ms of cluster time lasts until {session.expires_at_ms} ms"
    calls.take.judge(rules.TTL, is_exact, wrong, session.session_id)
    return session


async def _is_swept(calls: Calls, session: Session) -> None:
    async def has_ended() -> bool:
        return (await calls.get(session.owner, session.session_id)).state is SessionState.TERMINATED

    never = "the cluster did not end the session after its TTL had expired"
    calls.take.judge(rules.TTL, await calls.eventually(session.owner, has_ended), never, session.session_id)


async def plain_renewals(stage: Stage, take: Take) -> None:
    """A session with more than the default TTL is renewed without a TTL, and so is one with less."""
    calls = Calls(stage, take)
    owner = stage.nodes[0]
    for ttl_ms in (2 * stage.ttl_default_ms, stage.ttl_default_ms // 2):
        before = await calls.create(owner, ttl_ms=ttl_ms)
        about = before.session_id
        after = await stage.clients[owner].renew(about, expected_version=before.state_version)
        lasts_ms = after.expires_at_ms - before.created_at_ms
        take.step(f"renew {about} at {owner}: it lasts {lasts_ms} ms from its creation, instead of {ttl_ms}", about)
        is_enough = lasts_ms >= max(ttl_ms, stage.ttl_default_ms)
        take.judge(rules.RENEWAL, is_enough, "the renewal has left the session too little time", about)


async def last_moments(stage: Stage, take: Take) -> None:
    """Sessions change and move shortly before they expire. No timeout that a transition starts may extend them."""
    calls = Calls(stage, take)
    owner, other, *_ = stage.nodes

    async def changed(op: str) -> None:
        session = await calls.create(owner, ttl_ms=LAST_MOMENTS_MS)
        if op == "migrate":
            await moved(calls, session, other)
        elif op == "attach":
            await calls.change(other, op, session, nonce=1)
        else:
            await calls.change(owner, op, session)

    await together(*map(changed, ("reattach", "detach", "set_value", "migrate", "attach")))


async def tombstone(stage: Stage, take: Take) -> None:
    """Each operation is requested for a session that has ended."""
    calls = Calls(stage, take)
    other, owner, *_ = stage.nodes
    session = await calls.change(owner, "terminate", await calls.create(owner))
    about = session.session_id
    take.judge(rules.ENDED, session.state is SessionState.TERMINATED, "the session has not ended", about)
    take.judge(rules.ENDED, session.value is None, "the session has kept its value", about)
    await calls.does_not_act(rules.ENDED, owner, session, "it had ended it")
    for op, arguments in [*owners_calls(other), ("attach", {}), ("create", {"expected_version": None})]:
        await calls.refused(rules.ENDED, Reason.SESSION_TERMINATED, owner, op, session, **arguments)
    for op in ("attach", "failover"):
        await calls.refused(rules.ENDED, Reason.SESSION_TERMINATED, other, op, session)

    # An operator ends a session at another node. Its owner stops when it has applied that, which a read shows.
    session = await calls.change(other, "terminate", await calls.create(owner), operator=True)
    await calls.get(owner, session.session_id)
    await calls.does_not_act(rules.ENDED, owner, session, "it had read that the session has ended")
