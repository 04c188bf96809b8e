"""Deprecated methods of `Client`."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, NoReturn, Protocol

from raftstore.compat.mapping import refusal
from raftstore.compat.notices import warn


class _Transport(Protocol):
    async def json(self, method: str, path: str) -> dict[str, Any]: ...


class _Client(Protocol):
    """What `mapping` needs of a `Client`."""

    @property
    def _transport(self) -> _Transport: ...


async def mapping(self: _Client) -> dict[str, Any]:
    """Return the nodes and their weights, as plain JSON types.

    :meta private:
    """
    warn("Client.mapping()", "Use the weights of cluster_map(), or those of cluster.conf in the sticky strategy.")
    return await self._transport.json("GET", "/v1/mapping")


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
