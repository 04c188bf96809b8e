"""Checks what the import contracts in pyproject.toml cannot express."""

import ast
import tomllib
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]


def run_time_imports(node):
    """Yield each name that this code may import, including inside functions. `from a import b` yields a.b."""
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        assert node.level == 0, "Write imports with their whole path."
        yield from (f"{node.module}.{alias.name}" for alias in node.names)
    is_for_types = isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
    for child in node.orelse if is_for_types else ast.iter_child_nodes(node):
        yield from run_time_imports(child)


def import_graph():
    """Return the modules that each raftstore module imports."""
    files = {
        ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
        for path in (ROOT / "raftstore").rglob("*.py")
    }
    graph = {}
    for module, path in files.items():
        names = run_time_imports(ast.parse(path.read_text()))
        graph[module] = {name if name in files else name.rpartition(".")[0] for name in names} & files.keys()
    return graph


def test_there_are_no_import_cycles():
    """The contracts look at whole packages, and cannot ignore the imports that are only for annotations."""
    try:
        TopologicalSorter(import_graph()).prepare()
    except CycleError as error:
        pytest.fail(" imports ".join(reversed(error.args[1])))


def test_each_compat_module_belongs_to_a_layer():
    """The layers contract is exhaustive only for the top-level names."""
    floors = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"][0]["layers"]
    listed = {name.strip() for floor in floors for name in floor.split(":")}
    assert {f"compat.{path.stem}" for path in (ROOT / "raftstore" / "compat").glob("[!_]*.py")} - listed == set()
