"""`raftstore audit` shows the trail of ownership changes, and verifies that it is complete and consistent."""

import asyncio
import json
import re
from collections import deque
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from raftstore.audit.addresses import quoted
from raftstore.audit.lines import GAP_EVENT
from raftstore.audit.search import concerns, events_since
from raftstore.cli.audit_archive import archive, forget
from raftstore.cli.audit_owner import owner, who_asked
from raftstore.cli.audit_verify import head, verify
from raftstore.cli.exits import Failure
from raftstore.cli.notes import warn_if_stale
from raftstore.cli.output import shown
from raftstore.cli.target import Target, api_command
from raftstore.client import NoAnswer
from raftstore.manage.audit.since import number_before
from raftstore.manage.audit.trails import files_of
from raftstore.ownership.previous_owner import previous_owner_in
from raftstore.protocol.ops import NUMBER_MAX
from raftstore.system.time_options import PastTime
from raftstore.system.times import format_timestamp

_COUNT = re.compile(r"[0-9]{1,16}")
TAIL_DEFAULT = 20
TIME_WIDTH = len("2026-12-17T03:12:00.000Z")  # for lines without a time


@click.group(commands=[owner, head, verify, archive, forget])
def audit() -> None:
    """Read or verify the audit trail, which records every ownership change, and each one that was refused."""


@audit.command()
@click.option("--lines", type=click.IntRange(0), default=TAIL_DEFAULT, help="How many events to show. -n 5 also works.")
@click.option("--after", type=click.IntRange(0), metavar="NUMBER", help="Show all events after this one instead.")
@click.option("--session", "session_id", metavar="SESSION", help="Show the events of this session instead.")
@click.option("--since", "since_ms", type=PastTime(), help='Show all events since then instead, such as "2h".')
@click.option("--follow", "-f", is_flag=True, help="Keep printing new events until you press Ctrl-C.")
@api_command
def tail(
    target: Target, lines: int, after: int | None, session_id: str | None, since_ms: int | None, follow: bool
) -> None:
    """Show a node's most recent audit events.

    With `-o json`, each line is one object with the same fields as in the audit files. `--session` is fast on the
    machine that has the audit files. Anywhere else, add `--since`, or the node has to send the whole trail. For a
    WireGuard client, `--session` also shows who added, changed or removed it.

    `--session` and `--since` show all matching events, or the last ones with an explicit `--lines`. `--after` ignores
    that option, so that it can resume any command without a gap.

    If the node stops sending before its newest event, the exit status is 1, and the message says how to resume.

    \b
      raftstore audit tail --follow
      raftstore audit tail --session alice --since 2h
      raftstore audit tail --session alice --lines 3
      raftstore audit tail --after 1200 -o json | jq 'select(.event=="Refused")'
    """
    has_count = click.get_current_context().get_parameter_source("lines") is not ParameterSource.DEFAULT
    if target.node_id is not None and target.node_id not in target.config.node_ids and _COUNT.fullmatch(target.node_id):
        lines = int(target.node_id)  # As with tail(1). Otherwise -n names the node, as in every other command.
        target = target.at(None)
        has_count = True
    is_selection = after is None and (session_id, since_ms) != (None, None)
    printer = _Printer(target.output, lines if has_count and is_selection else None)

    def is_new(event: dict[str, Any]) -> bool:
        return since_ms is None or event["event"] == GAP_EVENT or event["wall_ms"] >= since_ms

    def print_event(event: dict[str, Any]) -> None:
        if is_new(event) and concerns(event, session_id):
            printer.add(event)

    async def run() -> None:
        async with (await _with_trail_of(target, session_id)).connect() as client:
            status = await client.status()
            warn_if_stale(status, "its trail")
            start = after
            if start is None:
                start = max(0, status["event_seq"] - lines)
                if session_id is not None or since_ms is not None:
                    paths: list[Path] = []
                    with suppress(OSError):  # The files may be on another machine. The node then sends the events.
                        paths = files_of(target.config, status["node"])
                    for event in events_since(paths, session_id, since_ms):
                        if (
                            event["event"] == GAP_EVENT and event["to"] is None
                        ):  # The node sends what follows the files.
                            start = event["from"] - 1
                        else:
                            print_event(event)
                    if not paths and since_ms is not None:
                        start = await number_before(client, status, since_ms)
            with suppress(NoAnswer):  # The messages below also say where to resume.
                async with aclosing(client.events(start, follow=follow)) as events:  # type: ignore[type-var]
                    if follow and start >= status["event_seq"]:
                        printer.flush()
                    async for event in events:
                        start = event["number"]
                        print_event(event)
                        if follow and start >= status["event_seq"]:
                            printer.flush()
            printer.flush()
            resume = f"Resume with --after {start}."
            if follow:
                raise Failure(f"{status['node']} stopped answering. {resume}")
            if start < status["event_seq"]:
                problem = (
                    f"the output is incomplete, because {status['node']} stopped sending before event "
                    f"{status['event_seq']}. A healthy node does that too if a pager or another reader pauses for "
                    f"long. {resume}"
                )
                raise Failure(problem, body={"outcome": "error", "problem": problem})

    try:
        asyncio.run(run())
    except KeyboardInterrupt:
        if not follow:
            raise


class _Printer:
    """Prints events. With a count, it keeps only that many of the last ones, until `flush` ends the past."""

    def __init__(self, output: str, count: int | None) -> None:
        self._as_text = json.dumps if output == "json" else line_of
        self._kept: deque[dict[str, Any]] | None = None if count is None else deque(maxlen=min(count, NUMBER_MAX))

    def add(self, event: dict[str, Any]) -> None:
        if self._kept is None:
            click.echo(self._as_text(event))
        else:
            self._kept.append(event)

    def flush(self) -> None:
        kept, self._kept = self._kept, None
        for event in kept or ():
            self.add(event)


async def _with_trail_of(target: Target, session_id: str | None) -> Target:
    """Return the target whose trail has this session's events. Among sticky nodes, only the one that its id names."""
    if session_id is None or target.node_id is not None or not target.config.is_sticky:
        return target
    async with target.connect() as client:
        found = await client.explain(session_id)
    return target.at(found["owner"] or found["node"])


def line_of(event: dict[str, Any]) -> str:
    """Format an event as one human-readable line."""
    number = event.get("number")
    name = event.get("event")
    if name == "AuditGap":
        lost = f"events {event.get('from')} to {event.get('to')} are not in this node's files"
        return f"{number:>8} {'':{TIME_WIDTH}} AuditGap: {lost}"
    wall_ms = event.get("wall_ms")
    when = format_timestamp(wall_ms) if isinstance(wall_ms, int) else "-"
    parts = [f"{number:>8} {when:{TIME_WIDTH}} {name}"]
    if event.get("session_id"):
        parts.append(str(event["session_id"]))
    if event.get("from_state") != event.get("to_state"):
        parts.append(f"{shown(event.get('from_state'))} -> {shown(event.get('to_state'))}")
    if who := who_asked(event):
        parts.append(f"by {who}")
    for key, label in (("owner", "owner"), ("epoch", "epoch"), ("state_version", "version")):
        if event.get(key):
            parts.append(f"{label} {event[key]}")
    if event.get("reason"):
        parts.append(f"({event['reason']})")
    if previous_owner := previous_owner_in(event):
        parts.append(f"previous owner {previous_owner}")
    if event.get("detail") and not event.get("session_id"):
        parts.append(str(event["detail"]))  # An event about a node has no other descriptive fields.
    if event.get("remote"):
        parts.append(f"from {quoted(event['remote'])}")
    return "  ".join(parts)
