"""A command imports what it needs and nothing else, because imports dominate the run time of a short command."""

from __future__ import annotations

import os
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest

import raftstore

if TYPE_CHECKING:
    from tests.support.fake_cluster import FakeCluster

PROGRAM = """
import sys
before = set(sys.modules)
from raftstore.cli.main import main
try:
    main()
except SystemExit as ended:
    assert ended.code == 0, ended.code
print(*set(sys.modules) - before)
"""


def imported_by(*arguments: str) -> set[str]:
    """The top-level modules that `raftstore ARGUMENTS` imports in a separate process."""
    command = [sys.executable, "-c", PROGRAM, *arguments]
    done = subprocess.run(
        command, capture_output=True, text=True, check=True, env=dict(os.environ, PYTHONPATH=":".join(sys.path))
    )
    return {name.partition(".")[0] for name in done.stdout.splitlines()[-1].split()}


def libraries(modules: set[str]) -> set[str]:
    """The modules that belong neither to Python nor to raftstore."""
    return modules - sys.stdlib_module_names - {"raftstore"}


@pytest.mark.parametrize("option", ["--version", "--help"])
def test_top_level_options_import_only_click(option: str) -> None:
    modules = imported_by(option)
    assert libraries(modules) == {"click"}
    assert "asyncio" not in modules


def test_help_on_a_command_needs_no_client() -> None:
    assert libraries(imported_by("status", "--help")) <= {"click", "rich", "attr"}  # rich 14 imports attr


def test_a_command_that_queries_a_node_does_not_import_the_node(cluster: FakeCluster) -> None:
    """It needs the HTTP client, but neither Raft nor certificates nor the ownership machine."""
    modules = imported_by("status", "--config", str(cluster.path))
    assert {"aiohttp", "rich"} <= modules
    assert not modules & {"pysyncobj", "cryptography", "msgpack", "orjson", "prometheus_client", "uvloop"}


def test_public_names_are_loaded_on_demand() -> None:
    """`dir` lists them too, for help(), editors and `from raftstore import *`."""
    assert set(raftstore.__all__) <= set(dir(raftstore))
    for name in raftstore.__all__:
        assert getattr(raftstore, name) is not None
    with pytest.raises(AttributeError, match="no attribute 'Nodes'"):
        _ = raftstore.Nodes
