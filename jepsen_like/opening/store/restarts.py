"""Scenes in which nodes are killed or shut down, and start again."""

import time
from collections.abc import Sequence

from jepsen_like.cluster.programs import STORAGE
from jepsen_like.opening.scenes import Missed, Take, together
from jepsen_like.opening.store.calls import Calls, rejection
from jepsen_like.opening.store.outages import LONG_TIMEOUT_MS, NONCE, PROMISE_MS, has_ended_with_owner, until_accepted
from jepsen_like.opening.store.stage import Stage
from jepsen_like.rules import store as rules
from raftstore import Rejected, Session, SessionState

ENTRIES_MAX = 2 * STORAGE["snapshot_every_entries"]  # until each node must have written a snapshot
ENTRIES_PER_LOOK = 25


async def all_killed(stage: Stage, take: Take) -> None:
    """All nodes are killed at once. Some sessions are in their snapshots, and others have just been acknowledged."""
    calls = Calls(stage, take)
    first = stage.nodes[0]
    old_spent, old_ended = await _spent_and_ended(calls)
    await _wait_for_snapshots(calls)
    spent, ended = await _spent_and_ended(calls)
    latest = [await calls.create(node) for node in stage.nodes]
    until_s = await calls.lease_until_s(first, latest[0].session_id)
    latest = await together(*(calls.change(session.owner, "set_value", session) for session in latest))
    async with stage.killed(take, stage.nodes):
        pass
    await stage.serves_again(take, rules.CRASH)
    sessions = [old_spent, old_ended, spent, ended, *latest]
    await together(*(_has_survived(calls, node, session) for node in stage.nodes for session in sessions))
    await _waits_for_previous_process(calls, latest[0], until_s)
    await together(_nonce_stays_spent(calls, first, old_spent), _nonce_stays_spent(calls, first, spent))
    await _numbers_go_on(calls, [old_ended, ended])


async def _spent_and_ended(calls: Calls) -> tuple[Session, Session]:
    """Return a session that has moved and spent NONCE, and one that has ended."""
    first, second, *_ = calls.stage.nodes
    spent = await calls.change(second, "attach", await calls.create(first), nonce=NONCE)
    return spent, await calls.change(first, "terminate", await calls.create(first))


async def _wait_for_snapshots(calls: Calls) -> None:
    """Commit entries until each node has written a snapshot that it began after this call."""
    stage = calls.stage
    leader, *_ = await stage.leader_first()
    client = stage.clients[leader]
    index = (await client.status())["commit_index"]
    filler = await calls.create(leader)
    for entries in range(ENTRIES_MAX):
        if entries % ENTRIES_PER_LOOK == 0 and all(stage.newest_snapshot(node) >= index for node in stage.nodes):
            return
        filler = await client.renew(filler.session_id, expected_version=filler.state_version)
    raise Missed("a node wrote no snapshot")


async def _has_survived(calls: Calls, node: str, before: Session) -> None:
    """Require an acknowledged state, or a later one. The cluster unbinds the sessions of a process that has died."""
    about = before.session_id
    lost = f"{node} has lost version {before.state_version}, which had been acknowledged"
    try:
        after = await calls.get(node, about)
    except Rejected:
        calls.take.judge(rules.CRASH, False, lost, about)
        raise
    if after.state_version > before.state_version and after.state is SessionState.TERMINATED:
        raise Missed(f"the restart took so long that {about} has ended")
    is_same = after == before if after.state_version == before.state_version else after.epoch == before.epoch
    is_kept = after.state_version >= before.state_version and is_same and after.value == before.value
    calls.take.judge(rules.CRASH, is_kept, lost, about)


async def _waits_for_previous_process(calls: Calls, session: Session, until_s: float) -> None:
    """The cluster cannot know that a process is dead. After a slow restart its lease is over, which tries nothing."""
    node = session.owner
    outcome = await calls.send(node, "reattach", session.session_id, calls.arguments("reattach", session, {}))
    if time.monotonic() < until_s:
        too_early = f"the new process of {node} bound the session within the lease of the previous one"
        calls.take.judge(rules.FAILOVER, not isinstance(outcome, Session), too_early, session.session_id)


async def _nonce_stays_spent(calls: Calls, node: str, session: Session) -> None:
    about = session.session_id
    arguments = calls.arguments("attach", session, {"nonce": NONCE, "timeout_ms": LONG_TIMEOUT_MS})
    outcome = await calls.send(node, "attach", about, arguments)
    calls.take.judge(rules.CRASH, not isinstance(outcome, Session), "a spent nonce was accepted again", about)
    rejection(outcome)


async def _numbers_go_on(calls: Calls, ended: Sequence[Session]) -> None:
    """Revive sessions that had ended before the crash. Their versions and epochs must continue."""
    for session in ended:
        await calls.change(calls.stage.nodes[-1], "create", session, policy="deny")


async def owner_shuts_down(stage: Stage, take: Take) -> None:
    """An owner is told to stop just after a promise. It gives its lease up, but not before the promise has ended."""
    calls = Calls(stage, take)
    heir, *_, owner = await stage.leader_first()
    promised = await calls.create(owner)
    doomed = await calls.create(owner, policy="terminate")
    about = promised.session_id
    until_s = await calls.promised_until_s(owner, about, PROMISE_MS)
    if until_s is None or until_s <= time.monotonic():
        raise Missed(f"{owner} promised nothing")
    async with stage.stopped(take, owner):
        await until_accepted(calls, heir, "failover", promised)
        early_ms = (until_s - time.monotonic()) * 1_000
        take.judge(rules.PROMISE, early_ms <= 0, f"{heir} took over {early_ms:.0f} ms before the promise ended", about)
        await has_ended_with_owner(calls, heir, doomed)


async def no_exits(stage: Stage, take: Take) -> None:
    """No scene has made a node exit, except by a fault of its disk."""
    stage.cluster.note_ends()
    take.judge(rules.STAYS_UP, not stage.cluster.surprises, "".join(stage.cluster.surprises[:1]))
