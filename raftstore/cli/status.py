"""`raftstore status` queries all nodes concurrently and shows a row for each, even if it does not answer."""

import asyncio
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial

import click
from rich.console import Group
from rich.live import Live
from rich.text import Text

from raftstore.cli.output import console, show, table_of
from raftstore.cli.target import Target, api_command
from raftstore.config.tables import FLOATING
from raftstore.manage.status.causes import Condition
from raftstore.manage.status.health import Health, check_health
from raftstore.manage.status.takeover import takeovers
from raftstore.manage.views import (
    NO_MEMBER,
    NOT_IN_FILE,
    SERVES,
    Row,
    Unanswered,
    View,
    answers,
    in_words,
    releases,
)
from raftstore.system.durations import format_duration

WATCH_EVERY_S = 1.0
HEADINGS = ("NODE", "ROLE", "STATE", "SESSIONS", "LEASE", "LAG")
WIDE_HEADINGS = ("BOUND", "TERM", "COMMIT", "APPLIED", "LAST CONTACT", "MAJORITY", "CHAIN HEAD")
HEAD_SHOWN = 12  # digits of the chain head, enough to compare nodes by eye


@click.command()
@click.option(
    "--watch", "-w", is_flag=True, help="Refresh the table until Ctrl-C. A pipe gets each one, JSON only one."
)
@click.option("--wide", is_flag=True, help="Add columns about the log, the connections and the audit chain.")
@api_command
def status(target: Target, watch: bool, wide: bool) -> None:
    """Show one row for each node, followed by any problems and how to fix them.

    SESSIONS counts the sessions that a node owns, even if it is unreachable. It is unknown unless a node with a
    majority answers. Each WireGuard client is one session, and so is the virtual IP. LEASE is how much longer the node
    may serve without a renewal. LAG is the number of log entries by which it is behind the leader. Mixed releases raise
    no alarm.

    With --wide, BOUND counts the sessions that the node may act for right now. Equal CHAIN HEADs at the same index
    (after the @) prove equal histories.

    COULD TAKE OVER shows whether a gateway is able to serve clients now, and if not, which probe step or check fails.
    "unknown" is no cause for alarm.

    WORKERS counts the connected worker processes, and how often one has lost its sessions since the node started.

    The command needs no leader. Nodes that cannot be reached from here are shown as the others see them. It waits 2
    seconds for a node, and less if the majority has lost it. Pass --timeout to wait longer.

    \b
    Exit status:
      0  All nodes serve.
      6  There is a majority, but a node does not serve, a gateway is unfit or warns, clients get no answers,
         sessions wait for a new owner, a drain leaves no standby, a missing connection leaves the majority
         dependent on one node, a second process with a member's id was refused in the last 15 minutes, a node
         does not enforce a line of the local file `revoked`, or an audit trail is incomplete or fills its disk.
      3  No node that answers has a majority. Without one, changes are refused, and gateways serve nobody.
      1  No node answers, histories differ, or there are two clusters or two holders of the virtual IP.
    """
    if watch and target.output == "table":
        _watch(target, wide)
        return
    health = asyncio.run(check_health(target))
    nodes = [{**_as_json(view), "node": name} for name, view in health.views.items()]
    notes = [*health.remarks, str(health.verdict)]
    causes = [cause.value for cause in health.causes]
    gateways = {name: takeover._asdict() for name, takeover in takeovers(health.views).items()}
    body = {"nodes": nodes, "notes": notes, "causes": causes, "could_take_over": gateways}
    show(target.output, body, _render(health, wide))
    if health.verdict.condition is not Condition.OK:
        raise click.exceptions.Exit(health.verdict.condition.value)


def _watch(target: Target, wide: bool) -> None:
    with suppress(KeyboardInterrupt), _showing_rounds() as show_round:
        while True:
            show_round(_render(asyncio.run(check_health(target)), wide))
            time.sleep(WATCH_EVERY_S)


@contextmanager
def _showing_rounds() -> Iterator[Callable[[Group], None]]:
    """Yield a function that shows a round: in place of the last one on a terminal, and below it anywhere else."""
    screen = console()
    if screen.file.isatty() and screen.is_interactive:
        with Live(console=screen, auto_refresh=False) as live:
            yield partial(live.update, refresh=True)
    else:
        yield lambda report: screen.print(Group(report, ""))


def _as_json(view: View) -> Mapping[str, object]:
    if not isinstance(view, Unanswered):
        return view
    if view.reason == NOT_IN_FILE:  # Its certificate was never seen.
        return {"unanswered": view.reason}
    return {"unanswered": view.reason, "has_ended": view.certificate_expired}


def _render(health: Health, wide: bool) -> Group:
    """The table, what deserves attention, and the verdict."""
    columns = _further_columns(health)
    lines = []
    for row in health.rows:
        state = Text(in_words(row.state), {SERVES: "", NO_MEMBER: "dim"}.get(row.state, "red"))
        more = _wide_cells(health.views[row.node], row) if wide else []
        more += [cells.get(row.node) for cells in columns.values()]
        lines.append([row.node, row.role, state, row.sessions, format_duration(row.lease_ms), row.lag, *more])
    table = table_of((*HEADINGS, *(WIDE_HEADINGS if wide else ()), *columns), lines)
    return Group(table, *_legend(health), "", *map(Text, health.remarks), Text(str(health.verdict), "bold"))


def _legend(health: Health) -> list[Text]:
    """Explain the sessions of gateways at a terminal. In a pipe, a program might take the line for a row."""
    modes = {status["mode"] for status in answers(health.views).values() if "mode" in status}
    if not modes or not sys.stdout.isatty():
        return []
    also = ", and the virtual IP" if FLOATING in modes else ""
    return [Text(f"SESSIONS counts each enabled client, connected or not{also}.", "dim")]


def _further_columns(health: Health) -> dict[str, Mapping[str, object]]:
    """The cells by heading and node. Columns that no node reports are omitted."""
    gateways = {
        name: Text(in_words(str(it)), "red" if it.is_unfit else "") for name, it in takeovers(health.views).items()
    }
    columns: dict[str, Mapping[str, object]] = {
        "WORKERS": _workers(health),
        "RELEASE": releases(health.views),
        "COULD TAKE OVER": gateways,
    }
    return {heading: cells for heading, cells in columns.items() if cells}


def _workers(health: Health) -> dict[str, str]:
    """The cells by node. Empty if no node has, or has lost, a worker."""
    cells = {}
    for name, status in answers(health.views).items():
        lost = status["counters"].get("workers_lost")
        cells[name] = str(status["workers_connected"]) + (f" ({lost} lost)" if lost else "")
    return cells if any(cell != "0" for cell in cells.values()) else {}


def _wide_cells(view: View, row: Row) -> list[object]:
    last_contact = format_duration(row.last_contact_ms)
    if isinstance(view, Unanswered):
        return [None, None, None, None, last_contact, None, None]
    head = f"{view['chain_head'][:HEAD_SHOWN]} @{view['chain_index']}"
    numbers = [view["sessions_owned"], view["term"], view["commit_index"], view["applied_index"]]
    return [*numbers, last_contact, view["quorum"], head]
