"""Scenes that read the audit files from outside the nodes."""

import asyncio
import shutil
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path

from jepsen_like.checkers import trail
from jepsen_like.cluster.cluster import POLL_S, audit_lines
from jepsen_like.history import Event
from jepsen_like.opening.scenes import Missed, Take, together
from jepsen_like.opening.store.calls import Calls
from jepsen_like.opening.store.stage import Change, Refusal, Stage
from jepsen_like.rules import store as rules

FLUSH_WAIT_S = 20.0  # Nodes write their events twice a second.
CALLER = "local:"  # how the trail names whoever asks over a Unix socket
NAMES_AN_OWNER = ("SessionCreated", "Revived", "OwnerChanged")
AFTER_A_TRANSFER = ("Resumed", "Thawed", "Terminated", "Expired", "OwnerChanged")
OF_THE_CLUSTER = ("sweep", "resume", "thaw", "detach")  # Nodes also do these on their own.
VERIFY_FAILED = 1

Line = Mapping[int, Sequence[Event]]  # the transitions of one session, by version


async def whole_trail(stage: Stage, take: Take) -> None:
    """Everything that the other scenes were told is compared with the audit files."""
    calls = Calls(stage, take)
    first, second, *_ = stage.nodes
    session = await calls.change(second, "attach", await calls.create(first), nonce=1)
    await calls.send(first, "detach", session.session_id, calls.arguments("detach", session, {}))
    events = await _events(stage, stage.nodes)
    lines: defaultdict[str, defaultdict[int, list[Event]]] = defaultdict(lambda: defaultdict(list))
    for event in filter(trail.is_transition, events):
        lines[event["session_id"]][event["state_version"]].append(event)

    async def changes() -> None:
        for change in stage.changes:
            _is_explained(take, change, lines[change.session.session_id])

    async def callers() -> None:
        for event in filter(trail.is_transition, events):
            if event["op"] not in OF_THE_CLUSTER:
                nameless = f"version {event['state_version']} ({event['event']}) does not say who asked"
                take.judge(rules.AUDIT_CHANGE, bool(event["asked_by"]), nameless, event["session_id"])

    async def moves() -> None:
        for line in lines.values():
            _has_whole_moves(take, line)

    async def refusals() -> None:
        _are_explained(take, stage.refusals, events)

    await together(changes(), callers(), moves(), refusals())


async def _events(stage: Stage, nodes: Sequence[str]) -> list[Event]:
    """Return the events in these nodes' files, once they hold all that has happened. One node may have a gap."""
    newest = max([(await stage.clients[node].status())["event_seq"] for node in nodes])
    async with asyncio.timeout(FLUSH_WAIT_S):
        while True:
            trails = [trail.read(node, audit_lines(stage.cluster.data_dir(node) / "audit")) for node in nodes]
            events = trail.merged(trails)
            if trail.are_all(events) and events[-1]["number"] >= newest:
                return events
            await asyncio.sleep(POLL_S * 2)


def _is_explained(take: Take, change: Change, line: Line) -> None:
    """Require an event that matches the answer, and one for each earlier version of the session."""
    session = change.session
    about = session.session_id
    what = f"{session.session_id}, which {change.node} acknowledged at version {session.state_version},"
    for version in range(min([*line, session.state_version]), session.state_version + 1):
        if (count := len(line.get(version, ()))) != 1:
            take.judge(rules.AUDIT_CHANGE, False, f"{what} has {count} audit events for version {version}", about)
    [event] = line[session.state_version]
    told = (change.node, session.owner, session.epoch, session.state.name)
    audited = (event["node"], event["owner"], event["epoch"], event["to_state"])
    take.judge(rules.AUDIT_CHANGE, audited == told, f"{what} has {audited} in the audit trail instead of {told}", about)
    take.judge(rules.AUDIT_CHANGE, _names_caller(event), f"the audit event of {what} does not say who asked", about)
    for before in line.get(session.state_version - 1, ()):
        if before["owner"] != event["owner"]:
            silent = f"{what} got its owner with the event {event['event']}"
            take.judge(rules.AUDIT_CHANGE, event["event"] in NAMES_AN_OWNER, silent, about)


def _has_whole_moves(take: Take, line: Line) -> None:
    """A `take` has no such steps, because its freeze is the owner's release, which the log does not record."""
    for transfer in [event for events in line.values() for event in events if _is_transfer(event)]:
        version = transfer["state_version"]
        before = [event["event"] for event in line.get(version - 1, ())]
        after = [event["event"] for event in line.get(version + 1, ())]
        is_in_order = before == ["Frozen"] and all(name in AFTER_A_TRANSFER for name in after)
        steps = ", ".join([*before, transfer["event"], *after])
        about = transfer["session_id"]
        take.judge(rules.MOVE, is_in_order, f"the audit trail has these steps for {about}: {steps}", about)


def _is_transfer(event: Event) -> bool:
    return bool(event["reason"] == "TRANSFER" and event["op"] != "take")


def _are_explained(take: Take, refusals: Sequence[Refusal], events: Sequence[Event]) -> None:
    """Require an event for each refusal. There may be more, because a request of unknown outcome can be refused too."""
    refused = (event for event in events if event["event"] == "Refused" and _names_caller(event))
    audited = Counter(Refusal(event["node"], event["session_id"], event["reason"]) for event in refused)
    for refusal, count in Counter(refusals).items():
        told = f"{refusal.node} refused {count} x with {refusal.reason} for {refusal.session_id}"
        lacking = f"{told}, but {audited[refusal]} audit events say so and name the caller"
        take.judge(rules.AUDIT_REFUSAL, audited[refusal] >= count, lacking, refusal.session_id)


def _names_caller(event: Event) -> bool:
    return str(event["asked_by"]).startswith(CALLER)


async def altered_trail(stage: Stage, take: Take) -> None:
    """`raftstore audit verify` gets a copy of a trail, and another in which one session has a different owner."""
    calls = Calls(stage, take)
    node, other, *_ = await stage.leader_first()
    session = await calls.create(node)
    await _events(stage, [node])
    intact, altered = (stage.cluster.directory / stage.new_id() / node for _ in range(2))
    shutil.copytree(stage.cluster.data_dir(node) / "audit", intact)
    shutil.copytree(intact, altered)
    _alter(altered, f'"{session.session_id}"', f'"{node}"', f'"{other}"')
    take.step(f"in a copy of the audit files of {node}, {session.session_id} is given to {other}")
    verifying = (stage.cluster.command(node, "audit", "verify", str(copy)) for copy in (intact, altered))
    (intact_status, said), (altered_status, _) = await together(*verifying)
    take.step(f"audit verify: exit status {intact_status} for the original, and {altered_status} for the copy")
    if intact_status == VERIFY_FAILED:
        raise Missed(f"the unaltered copy failed too: {said}")
    take.judge(rules.AUDIT_CHAIN, altered_status == VERIFY_FAILED, "the altered trail passed the verification")


def _alter(directory: Path, marker: str, old: str, new: str) -> None:
    for path in directory.glob("audit-*.jsonl"):
        lines = path.read_text().splitlines(keepends=True)
        path.write_text("".join(line.replace(old, new) if marker in line else line for line in lines))
