"""`raftstore audit` shows the trail of ownership changes, and proves that it is complete and the same on all nodes."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import fields
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Any

import click

from raftstore.audit.addresses import about_address, quoted
from raftstore.audit.files import archive_files
from raftstore.audit.lines import GAP_EVENT, first_of
from raftstore.audit.read import list_files
from raftstore.audit.search import OwnerFound, owner_at, search, why_unproven
from raftstore.audit.verify import VerifyReport, compare, unfilled, verify_files
from raftstore.cli.exits import Failure
from raftstore.cli.output import show, shown, table_of
from raftstore.cli.paths import TypedPath
from raftstore.cli.target import Target, api_command, common_options, node_option, output_option
from raftstore.client import NoAnswer
from raftstore.config import ClusterConfig
from raftstore.errors import ConfigError
from raftstore.system.time_options import PastTime
from raftstore.system.times import format_time

_COUNT = re.compile(r"[0-9]{1,16}")
TAIL_DEFAULT = 20
TIME_WIDTH = len("2026-12-17 03:12:00.000 CET")
_WHY = {
    "SessionCreated": "it was created there",
    "Revived": "it was created there again",
    "TRANSFER": "{detail} handed it over",
    "SessionAdmitted": "{detail} handed it over",  # This and the next are of sticky nodes with data format 1.
    "RECLAIMED": "{detail} never received it",
    "FAILOVER": "its former owner had stopped",
    "AUTOMATIC_FAILOVER": "its former owner had stopped",
}


@click.group()
def audit() -> None:
    """Read or verify the trail of every ownership change and every refusal."""


@audit.command()
@click.argument("session_id", metavar="SESSION")
@click.argument("files", nargs=-1, type=TypedPath(path_type=Path))
@click.option("--at", "at_ms", type=PastTime(), default="now", help='Such as "2026-12-17 03:12" or "2h ago".')
@common_options(node_option("Search only the files of this node. [default: of all]"), output_option)
def owner(target: Target, session_id: str, files: tuple[Path, ...], at_ms: int) -> None:
    """Tell which node owned a session at a moment, since when and why, and the address of its client.

    The command searches the audit files on this machine, as `audit verify` does, and needs no running node. The exit
    status is 1 if the files cannot tell, or if their hash chain does not fit the events of the answer.

    \b
      raftstore audit owner alice --at "2026-12-17 03:12"
      raftstore audit owner alice --at 2h
      raftstore audit owner alice --at "2026-12-17 03:12" collected/vpn-1 collected/vpn-2
    """
    trails = _given(files) if files else _of_nodes(target)[0]
    findings = [(paths, owner_at(paths, session_id, at_ms)) for paths in trails]
    paths, found = max(findings, key=lambda finding: _knowledge(finding[1]))
    if problem := why_unproven(paths, found, at_ms):
        advice = "Use the files of another node. `raftstore audit verify` shows which are whole"
        raise Failure(f"These files do not prove who owned {session_id}. {problem}. {advice}.")
    answer = _answer(session_id, at_ms, found, format_time)
    in_seconds = partial(format_time, timespec="seconds")  # Programs find the milliseconds in the events.
    body = {"answer": _answer(session_id, at_ms, found, in_seconds), **found._asdict()}
    body["remote"] = (found.last or {}).get("remote") or None
    if found.last is None:
        raise Failure(answer, body=body)
    show(target.output, body, answer)


def _knowledge(found: OwnerFound) -> tuple[int, bool, bool]:
    """How much one trail knows. Versions of a session can be compared even between nodes that number events apart."""
    return (found.last["state_version"] if found.last else 0, not found.gaps, found.since is not None)


def _answer(session_id: str, at_ms: int, found: OwnerFound, when: Callable[[int], str]) -> str:
    """One sentence with the answer, and a further one for each thing that the reader must know beside it."""
    at = when(at_ms)
    last = found.last
    event = found.since or found.last
    later = found.later
    if last is None or event is None:
        notes = [f"These files do not say who owned {session_id} at {at}, because they have no event of it by then"]
    else:
        whom = last["owner"]
        why = _WHY.get(event["reason"] or event["event"], "of an event that is missing here")
        if last["to_state"] == "TERMINATED":
            whom = "Nobody"
            event = last
            why = "it had ended ({reason})"
        text = f"{whom} owned {session_id} at {at}, since {when(event['wall_ms'])}, because {why.format_map(event)}"
        asked = f", asked by {_who(event)}" if _who(event) else ""
        notes = [f"{text}{asked} (event {event['number']}, chain head {event['head']})"]
        notes.append(about_address(last))
        if last["to_state"] == "FROZEN":
            notes.append("It was being moved at that moment, so no node could act for it")
        elif later and "FAILOVER" in str(later["reason"]):
            taken = f"{later['owner']} took it over at {when(later['wall_ms'])}"
            notes.append(f"{taken}, because {whom} had stopped at some moment before")
    for gap in found.gaps:
        missing = f"Events {gap['from']} to {gap['to']} are missing here, and may tell something else"
        ends = f"The files end with event {gap['number']}, of {when(gap['wall_ms'])}"
        notes.append(missing if gap["to"] else ends)
    return " ".join(f"{note}." for note in notes)


def _who(event: dict[str, Any]) -> str:
    return " through ".join(str(event[key]) for key in ("asked_by", "node") if event.get(key))


@audit.command()
@click.option("--lines", type=click.IntRange(0), default=TAIL_DEFAULT, help="Show the last so many. -n 5 works too.")
@click.option("--after", type=click.IntRange(0), metavar="NUMBER", help="Show all events after this one instead.")
@click.option("--session", "session_id", metavar="SESSION", help="Show all events of this session instead.")
@click.option("--since", "since_ms", type=PastTime(), help='Show all events since then instead, such as "2h".')
@click.option("--follow", "-f", is_flag=True, help="Go on with new events until you press Ctrl-C.")
@api_command
def tail(
    target: Target, lines: int, after: int | None, session_id: str | None, since_ms: int | None, follow: bool
) -> None:
    """Show the newest audit events of a node.

    With `-o json` each line is one object, with the same fields as in the audit files. `--session` and `--since` are
    fast where the audit files are. On other machines the node sends the whole trail for them.

    \b
      raftstore audit tail --follow
      raftstore audit tail --session alice --since 2h
      raftstore audit tail --after 1200 -o json | jq 'select(.event=="Refused")'
    """

    if target.node_id is not None and target.node_id not in target.config.node_ids and _COUNT.fullmatch(target.node_id):
        lines = int(target.node_id)  # As with tail(1). Otherwise -n names the node, as it does in all commands.
        target = target.at(None)

    def is_new(event: dict[str, Any]) -> bool:
        return since_ms is None or event["event"] == GAP_EVENT or event["wall_ms"] >= since_ms

    def tell(event: dict[str, Any]) -> None:
        if is_new(event) and session_id in (None, event.get("session_id", session_id)):
            click.echo(json.dumps(event) if target.output == "json" else line_of(event))

    async def run() -> None:
        async with target.connect() as client:
            status = await client.status()
            start = after
            if start is None:
                start = max(0, status["event_seq"] - lines)
                if session_id is not None or since_ms is not None:
                    paths: list[Path] = []
                    with suppress(OSError):  # They may be on another machine. Then the node sends all events.
                        paths = _files_of(target.config, status["node"])
                    events = search(paths, session_id)
                    start = next(events, {"from": 1})["from"] - 1
                    for event in reversed(list(takewhile(is_new, events))):
                        tell(event)
            try:
                async for event in client.events(start, follow=follow):
                    start = event["number"]
                    tell(event)
            except NoAnswer:
                if not follow:
                    raise
            if follow:
                raise Failure(f"{status['node']} does not answer any more. Type this again with --after {start}.")

    try:
        asyncio.run(run())
    except KeyboardInterrupt:
        if not follow:
            raise


def line_of(event: dict[str, Any]) -> str:
    """One event as a line of text for people."""
    number = event.get("number")
    name = event.get("event")
    if name == "AuditGap":
        lost = f"events {event.get('from')} to {event.get('to')} are not in the files of this node"
        return f"{number:>8} {'':{TIME_WIDTH}} AuditGap: {lost}"
    wall_ms = event.get("wall_ms")
    when = format_time(wall_ms, "milliseconds") if isinstance(wall_ms, int) else "-"
    parts = [f"{number:>8} {when:{TIME_WIDTH}} {name}"]
    if event.get("session_id"):
        parts.append(str(event["session_id"]))
    if event.get("from_state") != event.get("to_state"):
        parts.append(f"{shown(event.get('from_state'))} -> {shown(event.get('to_state'))}")
    if who := _who(event):
        parts.append(f"by {who}")
    for key, label in (("owner", "owner"), ("epoch", "epoch"), ("state_version", "version")):
        if event.get(key):
            parts.append(f"{label} {event[key]}")
    if event.get("reason"):
        parts.append(f"({event['reason']})")
    if event.get("detail") and not event.get("session_id"):
        parts.append(str(event["detail"]))  # an event about a node has no other fields that say what happened
    if event.get("remote"):
        parts.append(f"from {quoted(event['remote'])}")
    return "  ".join(parts)


@audit.command()
@click.argument("directory", required=False, type=TypedPath(path_type=Path, file_okay=False))
@common_options()
def archive(target: Target, directory: Path | None) -> None:
    """Move the old audit files of the nodes on this machine into DIRECTORY, and compress them.

    A node deletes its oldest files when it has more than `audit.files_max`. So run this regularly to keep them all. If
    the command is interrupted, run it again. The default directory is `audit.archive` in cluster.conf. That is also
    where `audit owner` and `audit verify` look.
    """
    place = directory.absolute() if directory else target.config.base_dir / target.config.audit.archive
    for node in target.nodes:
        if node.audit_dir.is_dir():
            click.echo(f"{archive_files(node.audit_dir, place / node.id)} files moved to {place / node.id}")
    if directory:
        click.echo(f'Other commands find them if cluster.conf has the line archive = "{place}" below [audit].')


@audit.command()
@common_options(node_option("Print only the head of this node. [default: of all]"))
def head(target: Target) -> None:
    """Print the newest chain head of each node on this machine, signed with the key of the node.

    Keep it where nobody who can change the audit files can change it. `audit verify --against` compares with it later.

    \b
      raftstore audit head | ssh witness 'cat >> heads'
    """
    from raftstore.audit.heads import sign_head  # The import is slow, and other commands do not need it.

    for paths in _of_nodes(target)[0]:
        report = verify_files(paths[-1:])
        click.echo(sign_head(report, target.config.node(report.node)))


@audit.command()
@click.argument("files", nargs=-1, type=TypedPath(path_type=Path))
@click.option("--against", type=TypedPath(path_type=Path), help="Compare with heads that `audit head` has printed.")
@click.option("--ca", type=TypedPath(path_type=Path), help="A former CA of those heads, beside the present one.")
@common_options(node_option("Verify only the files of this node. [default: of all]"), output_option)
def verify(target: Target, files: tuple[Path, ...], against: Path | None, ca: Path | None) -> None:
    """Check that audit files are complete and unchanged, and equal on all nodes.

    Without FILES the command reads the files of every node whose audit directory is on this machine. To check files
    from other machines, copy them here, one directory per node, and name the directories.

    The exit status is 1 if anything is damaged, missing or different. Sticky nodes are not compared, because each has a
    trail of its own.

    \b
      raftstore audit verify
      raftstore audit verify collected/vpn-1 collected/vpn-2 collected/vpn-3
    """
    trails, absent = (_given(files), []) if files else _of_nodes(target)
    reports = [verify_files(paths) for paths in trails]
    are_separate = _are_separate(target)
    differences = [] if are_separate else compare(reports)
    for report in reports:
        report.problems.extend(unfilled(report, [] if are_separate else reports))
    if against:
        from raftstore.audit.heads import contradictions, read_heads  # The import is slow, and few need it.

        heads = read_heads(against, *_authority_files(target, ca))
        differences += contradictions(heads, reports, are_separate)
    _show(target, reports, differences, absent, are_separate)
    damaged = sum(bool(report.problems) for report in reports)
    if damaged or differences:
        found = f"{damaged} of {len(reports)} audit trails are damaged or incomplete"
        raise Failure(f"{found}, and {len(differences)} differences were found.")
    if against and target.output == "table":
        click.echo(f"Nobody has rewritten the history since the heads in {against} were signed.")


def _authority_files(target: Target, given: Path | None) -> list[Path]:
    """The file of --ca and that of cluster.conf. An auditor who names one needs neither cluster.conf nor its CA."""
    if given is None:
        return [target.config.ca_path]
    with suppress(ConfigError, OSError):
        if target.config.ca_path.exists():
            return [given, target.config.ca_path]
    return [given]


def _are_separate(target: Target) -> bool:
    """Whether cluster.conf says that each node keeps a log of its own."""
    try:
        return target.config.is_sticky
    except ConfigError:
        return False  # files that were copied here can be verified without a cluster.conf


def _given(files: Sequence[Path]) -> list[list[Path]]:
    """The files of each directory, from a list of files and directories. Files in one directory belong to one node."""
    trails: dict[Path, list[Path]] = {}
    for path in files:
        found = list_files(path, ending=(".jsonl", ".gz")) if path.is_dir() else [path]
        if not found:
            raise Failure(f"{path}: no audit files here. Their names have the form audit-NUMBER.jsonl.")
        for one in found:
            trails.setdefault(one.parent, []).append(one)
    return [sorted(paths, key=first_of) for paths in trails.values()]


def _of_nodes(target: Target) -> tuple[list[list[Path]], list[str]]:
    """The files of each node whose audit directory is on this machine, and a sentence about each other node."""
    found = {node: _files_of(target.config, node.id) for node in target.nodes}
    advice = "Type this there, or copy its files here and name their directory"
    absent = [f"{n.id} has no audit files here in {n.audit_dir}. {advice}." for n, paths in found.items() if not paths]
    if len(absent) == len(found):
        raise Failure(absent[0])
    return [paths for paths in found.values() if paths], absent


def _files_of(config: ClusterConfig, node_id: str) -> list[Path]:
    """The audit files of a node on this machine, with those in the archive that are older."""
    directory = config.node(node_id).audit_dir
    archive = config.base_dir / config.audit.archive / node_id
    files = list_files(directory) if directory.is_dir() else []
    archived = list_files(archive, ending=".gz") if archive.is_dir() else []
    return [path for path in archived if not files or first_of(path) < first_of(files[0])] + files


def _show(
    target: Target, reports: Sequence[VerifyReport], differences: list[str], absent: list[str], are_separate: bool
) -> None:
    headings = ("NODE", "FIRST", "LAST", "LOG INDEX", "CHAIN HEAD", "GAPS", "VERDICT")
    rows = [
        (r.node, r.first, r.last, r.last_index, r.head.hex()[:16], len(r.gaps), "DAMAGED" if r.problems else "whole")
        for r in reports
    ]
    lines = [f"{report.node}: {problem}" for report in reports for problem in report.problems]
    lines += [
        f"{report.node}: the last write is not finished, or a crash has cut it: {report.unfinished}"
        for report in reports
        if report.unfinished
    ]
    lines += [*differences, *absent]
    if are_separate:
        lines.append('With strategy "sticky" each node has a trail of its own, so they are not compared.')
    elif len(reports) > 1 and not differences and not any(report.problems for report in reports):
        lines.append(f"{', '.join(report.node for report in reports)} tell the same about all events that they share.")
    trails = [_as_dict(report) for report in reports]
    told = {"trails": trails, "differences": differences, "not_compared": absent}
    show(target.output, told, table_of(headings, rows), *lines)


def _as_dict(report: VerifyReport) -> dict[str, object]:
    values = {key.name: getattr(report, key.name) for key in fields(VerifyReport)}
    return values | {"files": [str(path) for path in values.pop("paths")], "head": report.head.hex()}
