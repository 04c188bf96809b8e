"""Scenes about the nodes' disks. The shim in each process sees its syncs, and makes them slow or fail."""

from __future__ import annotations

import time
from pathlib import Path

from jepsen_like.nemeses.disk import written_bytes
from jepsen_like.opening.scenes import Missed, Take
from jepsen_like.opening.store.calls import Calls
from jepsen_like.opening.store.stage import Stage
from jepsen_like.rules import store as rules
from raftstore import Session

COUNTED_CHANGES = 5  # at each node
SLOW_CHANGES = 2  # for each choice of slow disks
SLOW_SYNC_MS = 120  # many times as long as a change takes, and too short to cause an election
FAILING_TIMEOUT_MS = 500
TORN_BYTES = 512
TORN_GAP_BYTES = 64  # The last valid bytes of a log may be zeros, so the fragment keeps away from them.


async def counted_syncs(stage: Stage, take: Take) -> None:
    """The shims count the syncs of each log during a change. This injects no fault."""
    calls = Calls(stage, take)
    shims = stage.cluster.shims
    for node in stage.nodes:
        session = await calls.create(node)
        for _ in range(COUNTED_CHANGES):
            before = {name: shim.get("log_syncs") for name, shim in shims.items()}
            session = await calls.change(node, "set_value", session)
            synced = sum(shim.get("log_syncs") > before[name] for name, shim in shims.items())
            too_few = f"only {synced} of {len(shims)} nodes synced their logs between this call and its answer"
            take.judge(rules.SYNCED, synced >= stage.majority, too_few, session.session_id)


async def slow_syncs(stage: Stage, take: Take) -> None:
    """Just enough disks are slow that each majority has one: first only followers', and then the leader's too."""
    calls = Calls(stage, take)
    nodes = await stage.leader_first()
    session = await calls.create(nodes[0])
    for slow in (nodes[-stage.majority :], nodes[: stage.majority]):
        take.step(f"fault: each sync takes {SLOW_SYNC_MS} ms at {', '.join(slow)}")
        try:
            for node in slow:
                stage.cluster.shims[node].slow_syncs(SLOW_SYNC_MS)
            for _ in range(SLOW_CHANGES):
                began_s = time.monotonic()
                session = await calls.change(nodes[0], "set_value", session)
                took_ms = (time.monotonic() - began_s) * 1_000
                take.judge(rules.SYNC_FIRST, took_ms >= SLOW_SYNC_MS, f"it was acknowledged after {took_ms:.0f} ms")
        finally:
            for node in slow:
                stage.cluster.shims[node].heal_disk()


async def failing_disks(stage: Stage, take: Take) -> None:
    """The disks of a majority fail, some at syncs and some at writes. Those nodes exit, and are restarted."""
    calls = Calls(stage, take)
    cluster = stage.cluster
    nodes = await stage.leader_first()
    failing = nodes[-stage.majority :]
    session = await calls.create(nodes[0])
    faults_before = sum(cluster.shims[node].get("disk_faults") for node in failing)
    cluster.may_end.update(failing)
    try:
        for node in failing[::2]:
            cluster.shims[node].fail_syncs("EIO")
        for node in failing[1::2]:
            cluster.shims[node].fail_writes("ENOSPC")
        take.step(f"fault: the disks of {', '.join(failing)} fail")
        arguments = calls.arguments("reattach", session, {"timeout_ms": FAILING_TIMEOUT_MS})
        outcome = await calls.send(nodes[0], "reattach", session.session_id, arguments)
        has_met_fault = sum(cluster.shims[node].get("disk_faults") for node in failing) > faults_before
    finally:
        async with stage.killed(take, failing):
            for node in failing:
                cluster.shims[node].heal_disk()
        cluster.may_end.difference_update(failing)
    if not isinstance(outcome, Session) and not has_met_fault:
        raise Missed("the change reached no failing disk")
    take.judge(rules.FAILED_WRITE, not isinstance(outcome, Session), "a change was acknowledged all the same")


async def torn_log(stage: Stage, take: Take) -> None:
    """A follower crashes, and the end of its log has a fragment of a write."""
    calls = Calls(stage, take)
    cluster = stage.cluster
    *_, node = await stage.leader_first()
    session = await calls.change(node, "terminate", await calls.create(node))  # The restart cannot change it.
    async with stage.killed(take, [node]):
        log = max(cluster.data_dir(node).rglob("*.wal"))
        offset, fragment = _tear(log)
        take.step(f"fault: {len(fragment)} bytes of a write are left at the end of the log of {node}")
    await stage.serves_again(take, rules.PARTIAL_WRITE)
    is_gone = log.read_bytes()[offset : offset + len(fragment)] != fragment
    take.judge(rules.PARTIAL_WRITE, is_gone, f"the fragment is still in the log of {node}")
    events = [event["kind"] for event in (await stage.clients[node].status())["security_events"]]
    take.step(f"status at {node}: its security events are {events}")
    take.judge(rules.PARTIAL_WRITE, "PARTIAL_WRITE" in events, f"{node} did not report the partial write")
    await calls.unchanged(node, session, rules.PARTIAL_WRITE)


def _tear(log: Path) -> tuple[int, bytes]:
    """Leave a copy of the last bytes of a log behind its end, as a write of which only a later part has arrived."""
    end = written_bytes(log)
    fragment = log.read_bytes()[end - TORN_BYTES : end]
    offset = end + TORN_GAP_BYTES
    if offset + len(fragment) > log.stat().st_size:
        raise Missed("the last segment of the log was full")
    with log.open("r+b") as file:
        file.seek(offset)
        file.write(fragment)
    return offset, fragment
