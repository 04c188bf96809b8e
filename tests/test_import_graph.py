"""A rule for `raftstore/gateway` that the import contracts in pyproject.toml cannot express.

tests/test_source.py looks for import cycles at run time in all of raftstore.
"""

import re
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[1]
# Parsing the files would take ten times as long.
IMPORT = re.compile(r"^ *(?:from (raftstore[\w.]*) import (\([^)]*\)|.*)|import (raftstore[\w.]*))", re.MULTILINE)


def file_of(module):
    path = ROOT.joinpath(*module.split("."))
    return path / "__init__.py" if path.is_dir() else path.with_suffix(".py")


@cache
def imports_of(module):
    """Return the raftstore modules that this one imports, also inside functions and for annotations."""
    found = set()
    for parent, names, whole in IMPORT.findall(file_of(module).read_text()):
        for name in [whole] if whole else [f"{parent}.{name}" for name in re.findall(r"\w+", names)]:
            found.add(name if file_of(name).exists() else parent)
    return sorted(found)


def cycle_through(start, imports_of=imports_of):
    """Return the shortest chain of imports from this module back to it, or None."""
    chains, seen = [[start]], set()
    for chain in chains:
        for module in imports_of(chain[-1]):
            if module == start:
                return " imports ".join([*chain, start])
            if module not in seen:
                seen.add(module)
                chains.append([*chain, module])
    return None


def test_no_import_cycle_runs_through_the_gateway():
    files = (ROOT / "raftstore" / "gateway").rglob("[!_]*.py")
    modules = sorted(".".join(file.relative_to(ROOT).with_suffix("").parts) for file in files)
    assert "raftstore.gateway.engine" in modules
    assert [cycle for module in modules if (cycle := cycle_through(module))] == []


def test_the_search_finds_the_shortest_cycle():
    imports = {"a": ["b", "d"], "b": ["c"], "c": ["a"], "d": ["a"], "e": ["a"]}
    assert [cycle_through(start, imports.get) for start in "ae"] == ["a imports d imports a", None]


def test_the_search_reads_the_imports_of_a_module():
    assert "raftstore.version" in imports_of("raftstore")


def test_an_import_for_annotations_counts():
    assert IMPORT.findall("if TYPE_CHECKING:\n    from raftstore.types import Reason\n") == [
        ("raftstore.types", "Reason", "")
    ]
