"""`raftstore mapping` shows the weights of sticky nodes, and refuses to change them."""

from __future__ import annotations

import asyncio
from typing import Any

import click

from raftstore.cli.exits import ERROR, NO_QUORUM, USAGE, Failure
from raftstore.cli.output import show, table_of
from raftstore.cli.target import Target, api_command
from raftstore.compat.config import Deprecated
from raftstore.compat.mapping import EPOCH, refusal
from raftstore.compat.notices import print_once
from raftstore.manage.views import Unanswered
from raftstore.status import Status

View = dict[str, Any]  # the mapping of one node, or {"unanswered": why}

SHOW = Deprecated("raftstore mapping show", "Use `raftstore status`, and see the weights in cluster.conf.")
WAIT = Deprecated("raftstore mapping wait", "Use `raftstore status`, and see the weights in cluster.conf.")
_EXIT_CODES = {"settled": 0, "unsettled": NO_QUORUM, "silent": ERROR}

dry_run_option = click.option("--dry-run", is_flag=True, hidden=True)
wait_option = click.option("--wait/--no-wait", default=True, hidden=True)


@click.group()
def mapping() -> None:
    """Deprecated. Sticky sessions no longer move, so only the weights in cluster.conf remain."""


@mapping.command("show")
@click.option("--all", "everyone", is_flag=True, help="Show every node's answer, not just the first.")
@api_command
def show_mapping(target: Target, everyone: bool) -> None:
    """Show the weights that a node uses.

    The exit status is 3 if the nodes that are shown have different weights, and 1 if no node answers.
    """
    if everyone and target.node_id is not None:
        raise click.UsageError("Give either --node or --all.")
    views = _ask(target, SHOW)
    first = next((name for name, view in views.items() if "unanswered" not in view), None)
    _report(target, views if everyone or first is None else {first: views[first]})


@mapping.command("wait")
@api_command
def wait_for_mapping(target: Target) -> None:
    """The same as `show --all`. Sessions never move, so there is nothing to wait for."""
    _report(target, _ask(target, WAIT))


@mapping.command("set")
@click.argument("weights", nargs=-1, metavar="NODE=WEIGHT...")
@click.option("--drain", multiple=True, hidden=True)
@click.option("--lost", multiple=True, hidden=True)
@click.option("--yes-it-will-never-run-again", is_flag=True, hidden=True)
@click.option("--epoch", hidden=True)
@dry_run_option
@wait_option
@api_command
def set_mapping(target: Target, **_change: Any) -> None:
    """Always fails, and explains what to do instead."""
    raise refusal()


@mapping.command()
@dry_run_option
@wait_option
@api_command
def rollback(target: Target, **_change: Any) -> None:
    """Always fails, and explains what to do instead."""
    raise refusal()


def _ask(target: Target, notice: Deprecated) -> dict[str, View]:
    if not target.config.is_sticky:
        problem = 'only the strategy "sticky" has a mapping. `raftstore member list` shows the weights.'
        raise Failure(f"{target.config.source}: {problem}", USAGE)
    print_once(*notice)

    async def ask_all() -> list[Status | Unanswered]:
        return await asyncio.gather(*map(target.status_of, target.nodes))

    return {node.id: _view(status) for node, status in zip(target.nodes, asyncio.run(ask_all()), strict=True)}


def _view(status: Status | Unanswered) -> View:
    if isinstance(status, Unanswered):
        return {"unanswered": status.reason}
    if status.get("stopped"):
        return {"unanswered": f"it has stopped serving: {status['stopped']}"}
    mapping = status.get("mapping")
    if mapping is None:
        return {"unanswered": "it reports no mapping, because it runs another strategy or release"}
    return {**mapping, "reports": []}


def _report(target: Target, views: dict[str, View]) -> None:
    answered = {name: view for name, view in views.items() if "unanswered" not in view}
    notes = [f"{name} does not answer: {view['unanswered']}" for name, view in views.items() if name not in answered]
    if not answered:
        stage = "silent"
    elif len({view["digest"] for view in answered.values()}) == 1:
        stage = "settled"
        notes.append(f"settled: mapping epoch {EPOCH}")
    else:
        stage = "unsettled"
        notes.append(
            "not settled: the nodes have different weights. Give them the same cluster.conf, and restart them."
        )
    rows = [(name, node["node_id"], node["weight"]) for name, view in answered.items() for node in view["nodes"]]
    body = {"stage": stage, "nodes": [{"node": name, **view} for name, view in views.items()], "notes": notes}
    show(target.output, body, table_of(("ASKED", "NODE", "WEIGHT"), rows), *notes)
    raise click.exceptions.Exit(_EXIT_CODES[stage])
