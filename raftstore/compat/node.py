"""Deprecated methods and arguments of `Node`. `:meta private:` keeps a method out of the documentation."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any, NoReturn

from raftstore.compat.mapping import AnsweringNode, answer_of, refusal
from raftstore.compat.notices import log_once, warn

if TYPE_CHECKING:
    from raftstore.config import ClusterConfig
    from raftstore.store.node.environment import Environment


def log_deprecated_keys(config: ClusterConfig) -> None:
    """Log the deprecated keys in the node's cluster.conf."""
    for deprecated in config.deprecated:
        log_once(*deprecated)


def environment_of(environment: Environment, surroundings: Environment | None) -> Environment:
    """Return the node's environment, whichever argument name the caller used."""
    if surroundings is None:
        return environment
    warn("The argument surroundings of Node", "Use environment.")
    return surroundings


def mapping(self: AnsweringNode) -> dict[str, Any]:
    """Return the nodes and their weights, as plain JSON types.

    :meta private:
    """
    warn("Node.mapping()", "Use cluster_map().weights, or config.weights in the sticky strategy.")
    return answer_of(self)


async def change_mapping(
    self: object,
    nodes: Mapping[str, int],
    *,
    draining: Collection[str] = (),
    lost: Collection[str] = (),
    epoch: int | None = None,
) -> NoReturn:
    """Raise InvalidArgument, which says what to do instead.

    :meta private:
    """
    raise refusal()
