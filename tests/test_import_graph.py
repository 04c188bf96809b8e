"""Checks that the import contracts in pyproject.toml are complete. tests/test_source.py looks for import cycles."""

import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[1]


def test_each_compat_module_belongs_to_a_layer():
    """The layers contract is exhaustive only for the top-level names."""
    floors = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"][0]["layers"]
    listed = {name.strip() for floor in floors for name in floor.split(":")}
    assert {f"compat.{path.stem}" for path in (ROOT / "raftstore" / "compat").glob("[!_]*.py")} - listed == set()
