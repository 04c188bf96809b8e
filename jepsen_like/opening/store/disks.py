"""Scenes about the nodes' disks. The shim in each process sees its syncs, and makes them slow or fail."""

import time
from pathlib import Path
from typing import NamedTuple

from jepsen_like.nemeses.disk import written_bytes
from jepsen_like.opening.scenes import Missed, Take
from jepsen_like.opening.store.calls import Calls
from jepsen_like.opening.store.stage import Stage
from jepsen_like.rules import store as rules
from raftstore import Session
from raftstore.storage import hard_state
from raftstore.storage.wal_reading import SEGMENT_SUFFIX, UNFINISHED_SUFFIX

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


async def partial_writes(stage: Stage, take: Take) -> None:
    """Two followers crash. Between them, they are left with a partial write of each kind."""
    calls = Calls(stage, take)
    *_, first, second = await stage.leader_first()
    session = await calls.change(first, "terminate", await calls.create(first))  # The restart cannot change it.
    torn: list[tuple[str, _Remains]] = []
    async with stage.killed(take, [first, second]):
        for node, tear in ((first, _tear_log), (second, _tear_vote), (second, _tear_new_segment)):
            torn.append((node, remains := tear(stage.cluster.data_dir(node))))
            take.step(f"fault: {node} has a partial write in {remains.path.name}")
    await stage.serves_again(take, rules.PARTIAL_WRITE)
    for node, remains in torn:
        name = remains.path.name
        take.judge(rules.PARTIAL_WRITE, not remains.are_there(), f"{node} has not undone the partial write in {name}")
        events = (await stage.clients[node].status())["security_events"]
        take.step(f"status at {node}: its security events are {[event['kind'] for event in events]}")
        is_reported = any(event["kind"] == "PARTIAL_WRITE" and name in event["detail"] for event in events)
        take.judge(rules.PARTIAL_WRITE, is_reported, f"{node} did not report the partial write in {name}")
        await calls.unchanged(node, session, rules.PARTIAL_WRITE)


class _Remains(NamedTuple):
    """What an interrupted write has left in a file."""

    path: Path
    offset: int
    data: bytes

    def write(self) -> _Remains:
        self.path.touch()
        with self.path.open("r+b") as file:
            file.seek(self.offset)
            file.write(self.data)
        return self

    def are_there(self) -> bool:
        return self.path.exists() and self.path.read_bytes().startswith(self.data, self.offset)


def _tear_log(data_dir: Path) -> _Remains:
    """Leave a copy of the last bytes of a log behind its end, as a write of which only a later part has arrived."""
    log = max(data_dir.rglob(f"*{SEGMENT_SUFFIX}"))
    end = written_bytes(log)
    if end + TORN_GAP_BYTES + TORN_BYTES > log.stat().st_size:
        raise Missed("the last segment of the log was full")
    return _Remains(log, end + TORN_GAP_BYTES, log.read_bytes()[end - TORN_BYTES : end]).write()


def _tear_vote(data_dir: Path) -> _Remains:
    """Spoil the copy of the term and the vote that is written first. The other one has all that was acknowledged."""
    [path] = data_dir.rglob(hard_state.FILE_NAME)
    return _Remains(path, len(hard_state.MAGIC), b"\xff" * TORN_GAP_BYTES).write()


def _tear_new_segment(data_dir: Path) -> _Remains:
    """Leave a segment of the log that was still being created."""
    log = max(data_dir.rglob(f"*{SEGMENT_SUFFIX}"))
    return _Remains(log.with_name(f"next{UNFINISHED_SUFFIX}"), 0, bytes(TORN_BYTES)).write()
