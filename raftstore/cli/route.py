"""`raftstore route` tells which node a session id names, or where a new session had better begin."""

from __future__ import annotations

import asyncio

import click

from raftstore.cli.output import show, table_of
from raftstore.cli.target import Target, common_options, output_option
from raftstore.compat.cli_route import json_map, weights_at_node, with_old_keys
from raftstore.compat.options import certificate_options, from_node_option
from raftstore.ops import Word
from raftstore.routing import FORMS, FORMULA, Placement

_MAPS = {**FORMS, "json": json_map}


@click.command()
@click.argument("keys", nargs=-1, metavar="[KEY]...")
@click.option(
    "--map",
    "form",
    type=click.Choice(_MAPS),
    metavar=f"[{'|'.join(FORMS)}]",
    help="Print a map from ids to nodes for this load balancer.",
)
@common_options(output_option, from_node_option, *certificate_options)
def route(target: Target, keys: tuple[str, ...], form: str | None) -> None:
    """Show which node to ask for each KEY.

    If KEY is a session id that a node made, the id names that node. Any other KEY, such as a user or an address, gets
    the node where a new session had better begin. The command computes this from the nodes and weights of the running
    cluster. If no node answers, it takes those in cluster.conf. It says on stderr which of the two it has taken.

    With strategy "shared" a session can have moved since. `raftstore session get` tells who owns it now.

    \b
      raftstore route alice bob
      raftstore route --map nginx > raftstore.map
    """
    if bool(keys) == (form is not None):
        raise click.UsageError("Give either one or more KEYs, or --map with the name of a load balancer.")
    for key in keys:
        Word("key").validate(key)
    weights, source = _weights(target)
    placement = Placement(weights)
    click.echo(f"The nodes and weights are those of {source}.", err=True)
    if form is not None:
        click.echo(_MAPS[form](placement), nl=False)
        return
    routes = [(key, placement.preferred_node(key)) for key in keys]
    body = {"formula": FORMULA, "routes": [{"key": key, "node": node} for key, node in routes]}
    show(target.output, with_old_keys(body, placement), table_of(("KEY", "NODE"), routes))


def _weights(target: Target) -> tuple[dict[str, int], str]:
    """Return the weights of the nodes, and whose they are."""
    if target.node_id is not None:
        return weights_at_node(target), target.node_id
    config = target.config
    now = None if config.is_sticky else asyncio.run(target.map_if_known())  # A sticky node knows only itself.
    if now is None:
        return config.weights, config.source
    return now.weights, f"version {now.version} of the cluster map"
