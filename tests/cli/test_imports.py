"""A command imports what it needs and nothing else, because imports dominate the run time of a short command."""

import os
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

import raftstore
from raftstore.transport.certs import create_ca

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tests.support.fake_cluster import FakeCluster

PROGRAM = """
import sys
before = set(sys.modules)
from raftstore.cli.main import main
try:
    main()
except SystemExit as ended:
    assert ended.code == 0, ended.code
"""
PRINT_MODULES = "print(*set(sys.modules) - before)"
PRINT_CAS = """
import gc, os, ssl
contexts = [each for each in gc.get_objects() if isinstance(each, ssl.SSLContext)]
print(sum(context.cert_store_stats()["x509_ca"] for context in contexts), os.environ["SSL_CERT_FILE"])
"""


def printed_after(arguments: Sequence[str], code: str, **environment: str) -> list[str]:
    """The words that `code` prints after `raftstore ARGUMENTS` has run in a separate process."""
    command = [sys.executable, "-c", PROGRAM + code, *arguments]
    environment = dict(os.environ, PYTHONPATH=":".join(sys.path), **environment)
    done = subprocess.run(command, capture_output=True, text=True, check=True, env=environment)
    return done.stdout.splitlines()[-1].split()


def imported_by(*arguments: str) -> set[str]:
    """The top-level modules that `raftstore ARGUMENTS` imports in a separate process."""
    return {name.partition(".")[0] for name in printed_after(arguments, PRINT_MODULES)}


def libraries(modules: set[str]) -> set[str]:
    """The modules that belong neither to Python nor to raftstore."""
    unlisted = {"_missing_stdlib_info"}  # Python 3.15 generates it when it is built.
    return modules - sys.stdlib_module_names - unlisted - {"raftstore"}


@pytest.mark.parametrize("option", ["--version", "--help"])
def test_top_level_options_import_only_click(option: str) -> None:
    modules = imported_by(option)
    assert libraries(modules) == {"click"}
    assert "asyncio" not in modules


def test_top_level_help_does_not_import_the_configuration() -> None:
    assert "raftstore.config" not in printed_after(["--help"], PRINT_MODULES)


def test_help_on_a_command_needs_no_client() -> None:
    assert libraries(imported_by("status", "--help")) <= {"click", "rich", "attr"}  # rich 14 imports attr


def test_a_command_that_queries_a_node_does_not_import_the_node(cluster: FakeCluster) -> None:
    """It needs the HTTP client, but neither Raft nor certificates nor the ownership machine."""
    modules = imported_by("status", "--config", str(cluster.path))
    assert {"aiohttp", "rich"} <= modules
    assert not modules & {"pysyncobj", "cryptography", "msgpack", "orjson", "prometheus_client", "uvloop"}


@pytest.mark.parametrize("command", [["status"], ["session", "list"]], ids=["late import", "early import"])
def test_a_command_loads_no_public_ca(cluster: FakeCluster, command: list[str]) -> None:
    """Importing aiohttp would parse them all twice. Programs that the command starts must still find them."""
    public_cas = str(cluster.path.with_name("public.pem"))
    create_ca("public").write(Path(public_cas), cluster.path.with_name("public.key"))
    found = printed_after([*command, "--config", str(cluster.path)], PRINT_CAS, SSL_CERT_FILE=public_cas)
    assert found == ["0", public_cas]


def test_public_names_are_loaded_on_demand() -> None:
    """`dir` lists them too, for help(), editors and `from raftstore import *`."""
    assert set(raftstore.__all__) <= set(dir(raftstore))
    for name in raftstore.__all__:
        assert getattr(raftstore, name) is not None
    with pytest.raises(AttributeError, match="no attribute 'Nodes'"):
        _ = raftstore.Nodes
