"""Deprecated keys and values of cluster.conf, and deprecated methods and arguments of `ClusterConfig`."""

from __future__ import annotations

import functools
import hashlib
import json
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol, TypeVar

from raftstore.compat.notices import warn

C = TypeVar("C", bound=type)

PLAIN_TCP = "tcp-insecure"  # the kind of an API without TLS, on a loopback address
FRAME_BYTES_DEFAULT = 4_194_304
FRAME_BYTES_ALLOWED = range(65_536, 67_108_864 + 1)
SHORT_STALLS_MS = range(50, 200)  # A healthy event loop can stall for this long.

_OLD_ORDER = (
    *("cluster", "strategy", "partition_policy"),
    *("timing", "sessions", "limits", "storage", "audit", "tls"),
    *("nodes", "base_dir", "source"),
)
_MACHINE_PARAMS = (
    "timing.lease_ttl_ms",
    "timing.max_clock_drift_ppm",
    "sessions.reattach_window_ms",
    "sessions.freeze_timeout_ms",
    "sessions.ttl_max_ms",
    "sessions.sessions_max",
    "partition_policy",
    "timing.clock_resume_max_ms",
)


class Deprecated(NamedTuple):
    """Something that still works, such as a key of cluster.conf, and what to use instead."""

    name: str
    advice: str


FRAME_BYTES = Deprecated("limits.frame_bytes_max", "It has no effect. Remove it, and see limits.entry_bytes_max.")
SHORT_STALL = Deprecated("timing.loop_stall_max_ms below 200", "Nodes use 200, so set it to that.")
PLAIN_API = Deprecated(
    "An API without TLS (tcp-insecure, http://)",
    'Any user on the machine can control sessions there. Use "unix:PATH", or "tcp:host:port" with certificates.',
)


def modernize(data: Mapping[str, Any]) -> tuple[Mapping[str, Any], tuple[Deprecated, ...]]:
    """Return the content of a cluster.conf in its current form, and the deprecations found in it.

    Values that were never allowed are left unchanged, so that the parser rejects them.
    """
    modern, found = dict(data), []
    if _is_in(data.get("limits"), "frame_bytes_max", FRAME_BYTES_ALLOWED):
        modern["limits"] = {key: value for key, value in data["limits"].items() if key != "frame_bytes_max"}
        found.append(FRAME_BYTES)
    if _is_in(data.get("timing"), "loop_stall_max_ms", SHORT_STALLS_MS):
        modern["timing"] = {**data["timing"], "loop_stall_max_ms": SHORT_STALLS_MS.stop}
        found.append(SHORT_STALL)
    nodes = data.get("node")
    if isinstance(nodes, list) and any(map(_has_plain_api, nodes)):
        found.append(PLAIN_API)
    return modern, tuple(found)


def literal_tilde(key: str, path: Path) -> Deprecated | None:
    """Return a notice if the path exists with `~` as a literal directory name, as earlier releases read it.

    In that case it keeps that meaning, or the node would start without its data.
    """
    if not os.path.exists(path):
        return None
    return Deprecated(f"A directory named ~ in {key}", f'It means {path}, because that exists. Write "./" before it.')


def _is_in(table: object, key: str, allowed: range) -> bool:
    return isinstance(table, Mapping) and type(table.get(key)) is int and table[key] in allowed


def _has_plain_api(node: object) -> bool:
    return isinstance(node, Mapping) and str(node.get("api")).startswith(f"{PLAIN_TCP}:")


def frame_bytes_max(_limits: object) -> int:
    """Return this key's old default. The value in the file is discarded, because it has no effect."""
    warn(*FRAME_BYTES)
    return FRAME_BYTES_DEFAULT


# -- ClusterConfig -----------------------------------------------------------------------------------------------------


class _NodeTable(Protocol):
    """What the digest covers of a `NodeConfig`."""

    @property
    def id(self) -> str: ...
    @property
    def peer(self) -> object: ...
    @property
    def weight(self) -> int: ...


class _Config(Protocol):
    """What the deprecated methods read of a `ClusterConfig`."""

    @property
    def cluster(self) -> str: ...
    @property
    def strategy(self) -> str: ...
    @property
    def is_sticky(self) -> bool: ...
    @property
    def nodes(self) -> Sequence[_NodeTable]: ...
    def settings(self) -> dict[str, int | str]: ...


def accepts_old_order(config_class: C) -> C:
    """Let `ClusterConfig` also accept positional arguments in their old order, with the cluster's name first."""
    init: Callable[..., None] = config_class.__init__  # type: ignore[misc]  # of exactly this class

    @functools.wraps(init)
    def in_either_order(self: object, *positional: object, **named: object) -> None:
        if positional and isinstance(positional[0], str) and len(positional) <= len(_OLD_ORDER):
            warn("ClusterConfig(cluster, ...)", "Use ClusterConfig.load() or ClusterConfig.from_dict().")
            init(self, **dict(zip(_OLD_ORDER, positional, strict=False)), **named)
        else:
            init(self, *positional, **named)

    config_class.__init__ = in_either_order  # type: ignore[misc]
    return config_class


def digest(self: _Config) -> str:
    """Return a hash that is equal for files that describe the same cluster. Nodes do not compare it."""
    warn("ClusterConfig.digest()", "Compare settings(), or use differences() with the cluster map.")
    return digest_of(self)


def digest_of(config: _Config) -> str:
    """Return the SHA-256 of the shared settings and the nodes. Sticky nodes need not list the same nodes."""
    shared: dict[str, object] = {"cluster": config.cluster, "strategy": config.strategy, **config.settings()}
    if not config.is_sticky:
        shared["nodes"] = sorted((node.id, str(node.peer), node.weight) for node in config.nodes)
    return hashlib.sha256(json.dumps(shared, sort_keys=True).encode()).hexdigest()


def machine_params(self: _Config) -> dict[str, int | str]:
    """Return the settings that the ownership machine uses, without their table names."""
    warn("ClusterConfig.machine_params()", "Use settings().")
    settings = self.settings()
    return {name.rpartition(".")[2]: settings[name] for name in _MACHINE_PARAMS}
