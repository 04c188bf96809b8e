"""Prints constraints for pip that hold each dependency in pyproject.toml at its lower bound."""

import re
import tomllib
from typing import Any

from checks.machine import PROJECT

REQUIREMENT = re.compile(r"(?P<name>[\w.-]+)(?:\[.+\])?[>=]=(?P<version>\d+(?:\.\d+)*)(?:\.\*|,<[\d.]+)?")


def requirements(pyproject: dict[str, Any]) -> list[str]:
    """Return what raftstore needs to run, with all extras, and what both builds need."""
    project = pyproject["project"]
    return [
        *project["dependencies"],
        *(each for extra in project["optional-dependencies"].values() for each in extra),
        *pyproject["build-system"]["requires"],
        *pyproject["tool"]["hatch"]["build"]["targets"]["wheel"]["hooks"]["custom"]["compiler-dependencies"],
    ]


def lowest(requirement: str) -> str:
    """Return the constraint that allows only the lower bound of a requirement."""
    if not (found := REQUIREMENT.fullmatch(requirement)):
        raise ValueError(f"cannot find the lower bound of {requirement} in pyproject.toml; write it as NAME>=VERSION")
    return f"{found['name']}=={found['version']}"


def constraints() -> list[str]:
    pyproject = tomllib.loads((PROJECT / "pyproject.toml").read_text())
    return sorted(set(map(lowest, requirements(pyproject))))


if __name__ == "__main__":
    print(*constraints(), sep="\n")  # noqa: T201
