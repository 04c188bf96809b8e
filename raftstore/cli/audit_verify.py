"""`raftstore audit verify` and `head` prove that the trail is complete, unmodified and identical on all nodes."""

from collections.abc import Callable
from pathlib import Path

import click

from raftstore.audit.verify import VerifyReport
from raftstore.cli.exits import DEGRADED, Failure
from raftstore.cli.output import print_progress, show, table_of
from raftstore.cli.paths import TypedPath
from raftstore.cli.target import Option, Target, common_options, node_option, output_option, timeout_option
from raftstore.manage.audit.verification import AuditCheck, collect_audit_heads, verify_audit
from raftstore.manage.cluster import TIMEOUT_DEFAULT_S

_SHOWN = ("node", "cluster", "first", "last", "last_index", "gaps", "problems", "unfinished")  # JSON keys


def trail_options(node_text: str, *more: Option) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """The options that select the source of the audit files. The command receives a Target and `through_api`."""
    text = "Ask the nodes, or read the files on this machine. [default: the files, if there are any]"
    source = click.option("--api/--local", "through_api", default=None, show_default=False, help=text)
    return common_options(source, node_option(node_text), *more, timeout_option(TIMEOUT_DEFAULT_S))


@click.command()
@click.argument("files", nargs=-1, type=TypedPath(path_type=Path))
@click.option("--against", type=TypedPath(path_type=Path), help="Compare with heads saved from `audit head`.")
@click.option("--ca", type=TypedPath(path_type=Path), help="A previous CA to accept for those heads.")
@trail_options("Verify only this node's files. [default: all nodes]", output_option)
def verify(
    target: Target, files: tuple[Path, ...], against: Path | None, ca: Path | None, through_api: bool | None
) -> None:
    """Check that the audit files are complete, unmodified and identical on all nodes.

    Without FILES, the command reads the files of every node whose audit directory is on this machine. If there are
    none, or with --api, it fetches the files from all nodes and checks them locally. FILES are copies, with one
    directory per node.

    The exit status is 1 if anything is damaged, missing or different. It is 6 if no fault was found, but a node could
    not be reached or compared. Nodes are compared wherever both have events, and an event counts as missing only if
    no trail has it. Sticky nodes are not compared, because each has its own trail.

    A trail starts late if its node joined late, or if old files were deleted. But without FILES, all that `audit
    archive` has moved must still be in `audit.archive`, unless you have run `audit forget`. NOT VERIFIED means that a
    copy was converted or renamed, or is not an audit file. The message names the fix.

    \b
      raftstore audit verify
      raftstore audit verify --api
      raftstore audit verify collected/vpn-1 collected/vpn-2 collected/vpn-3
    """
    check = verify_audit(target, files, through_api=through_api, against=against, ca=ca)
    headings = ("NODE", "FIRST", "LAST", "LOG INDEX", "CHAIN HEAD", "GAPS", "VERDICT")
    rows = [(r.node, r.first, r.last, r.last_index, r.head.hex()[:16], len(r.gaps), _verdict(r)) for r in check.trails]
    lines = [
        f"{report.node}: the last write is still in progress, or was cut short by a crash: {report.unfinished}"
        for report in check.trails
        if report.unfinished
    ]
    lines += [f"{r.node}: these files have no events before {r.first}." for r in check.trails if r.first > 1]
    lines += _findings(check)
    if check.are_separate:
        lines.append('With strategy "sticky" each node has its own trail, so they are not compared.')
    lines += [f"{', '.join(group)} agree on all events that they share." for group in check.agree]
    if against and not check.has_failed:
        lines.append(f"The history has not been rewritten since the heads in {against} were signed.")
    body = {
        "trails": [_as_dict(report) for report in check.trails],
        "agree": check.agree,
        "differences": check.differences,
        "not_compared": check.not_compared,
    }
    show(target.output, body, table_of(headings, rows), *lines)
    _end(check)


@click.command()
@trail_options("Print only this node's head. [default: all nodes]")
def head(target: Target, through_api: bool | None) -> None:
    """Print each node's latest chain head, signed with the node's key.

    Store the output out of reach of anyone who can modify the audit files, and check it later with `audit verify
    --against`.

    The command signs the heads of the nodes on this machine. If there are none, or with --api, it asks all nodes for
    their heads and reports on stderr how they compare. The exit status is then the same as for `audit verify`.

    \b
      raftstore audit head | ssh witness 'cat >> heads'
    """
    signed, check = collect_audit_heads(target, through_api=through_api)
    for line in signed:
        click.echo(line)
    for line in _findings(check):
        print_progress(line)
    for group in check.agree:
        print_progress(f"{', '.join(group)} agree.")
    _end(check)


def _verdict(report: VerifyReport) -> str:
    if report.is_damaged:
        return "DAMAGED"
    return "NOT VERIFIED" if report.problems else "whole"


def _findings(check: AuditCheck) -> list[str]:
    problems = [f"{report.node}: {problem}" for report in check.trails for problem in report.problems]
    return [*problems, *check.differences, *check.not_compared]


def _end(check: AuditCheck) -> None:
    """Exit with the status that matches the result of the check."""
    if check.has_failed:
        damaged = sum(report.is_damaged for report in check.trails)
        if not damaged and not check.differences:
            raise Failure("Some files could not be verified, because they are not exact copies of audit files.")
        found = f"Damaged or incomplete audit trails: {damaged} of {len(check.trails)}"
        raise Failure(f"{found}. Differences: {len(check.differences)}.")
    if check.is_partial:
        raise Failure("No fault was found, but not all nodes could be reached and compared.", DEGRADED)


def _as_dict(report: VerifyReport) -> dict[str, object]:
    values = {name: getattr(report, name) for name in _SHOWN}
    return values | {"files": [str(path) for path in report.paths], "head": report.head.hex()}
