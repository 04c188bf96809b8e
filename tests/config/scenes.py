"""Small configurations for the tests of cluster.conf, and a check of its error format."""

import re
from collections.abc import Iterator
from dataclasses import fields
from typing import Any, NamedTuple, cast

import pytest

from raftstore.config import ClusterConfig
from raftstore.config.tables import TABLES
from raftstore.errors import ConfigError


def three_nodes() -> dict[str, Any]:
    nodes = [{"id": f"vpn-{i}", "peer": f"127.0.0.1:{7400 + i}"} for i in (1, 2, 3)]
    return {"cluster": "test", "node": nodes}


def config(**changes: Any) -> ClusterConfig:
    return ClusterConfig.from_dict(three_nodes() | changes, base_dir="/etc/raftstore")


def problem_of(data: dict[str, Any]) -> str:
    with pytest.raises(ConfigError) as caught:
        ClusterConfig.from_dict(data, base_dir="/etc/raftstore", source="cluster.conf")
    text = str(caught.value)
    assert "\n" not in text
    assert text.startswith("cluster.conf: ")
    assert re.search(r"\. [A-Z][^.]+.*[.?]$", text), "every refusal says what to do in a sentence of its own"
    return text


def nodes_of(count: int) -> list[dict[str, Any]]:
    return [{"id": f"n{i}", "peer": f"h:{i + 1}"} for i in range(count)]


class KeySpec(NamedTuple):
    """One key of cluster.conf; `low` and `high` are None for text."""

    name: str  # For example "timing.lease_ttl_ms".
    default: int | str
    low: int | None
    high: int | None
    shared: bool  # Whether it is a cluster-wide setting.


def key_table() -> Iterator[KeySpec]:
    """Every key outside [[node]], with its default and range."""
    yield KeySpec("strategy", "shared", None, None, True)
    yield KeySpec("partition_policy", "deny", None, None, True)
    yield KeySpec("takeover", "manual", None, None, True)
    for table, kind in TABLES.items():
        for f in fields(kind):
            meta = f.metadata
            yield KeySpec(
                f"{table}.{f.name}",
                cast("int | str", f.default),
                meta.get("low"),
                meta.get("high"),
                meta.get("shared", False),
            )
