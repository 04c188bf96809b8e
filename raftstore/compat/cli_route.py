"""Deprecated forms of `raftstore route`: `--map json`, `--from-node`, and its old JSON keys."""

from __future__ import annotations

from typing import Any, cast

from raftstore.cli.target import Target
from raftstore.compat.mapping import EPOCH
from raftstore.compat.notices import print_once
from raftstore.compat.routing import Mapping, map_text
from raftstore.routing import Placement


def json_map(placement: Placement) -> str:
    """Return what `--map json` prints: the weight of each node, and the prefix of its ids."""
    print_once("--map json", "Use `raftstore member list -o json`, or GET /v1/map.")
    return map_text(Mapping.of(EPOCH, placement.weights), "json")


def weights_at_node(target: Target) -> dict[str, int]:
    """Return the weights that the `--from-node` node uses. If it does not answer, the command fails."""
    if target.config.is_sticky:
        mapping = target.ask(lambda client: client.status()).get("mapping")
        if mapping is not None:
            return {node["node_id"]: node["weight"] for node in cast("list[dict[str, Any]]", mapping["nodes"])}
    elif (now := target.ask(lambda client: client.cluster_map())) is not None:
        return now.weights
    return target.config.weights  # Not bootstrapped yet, or the node's release does not report its weights.


def with_old_keys(body: dict[str, Any], placement: Placement) -> dict[str, Any]:
    """Return the command's JSON with `epoch` and `digest` added, and `session_id` next to each `key`."""
    routes = [route | {"session_id": route["key"]} for route in body["routes"]]
    return body | {"routes": routes, "epoch": EPOCH, "digest": Mapping.of(EPOCH, placement.weights).digest()}
