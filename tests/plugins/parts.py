"""Divides all tests into parts. `pytest --part NAME` runs one, as does the step of that name in .ci/run or .ci/deep.

.ci/run has the tests on the virtual clock, and those on the real clock that tests/real_clock.txt lists. The others
belong to a step of .ci/deep, by their folder. So do the pinned seeds, and the variants: the cases with that marker, and
two thirds of each large table of a slow test. A file or folder that you name runs all of its cases.
"""

import functools
import math
import zlib
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.plugins.tiers import ROOT, entries_of, names_nothing, names_of
from tests.released.releases import RELEASES

QUICK = "quick"
VIRTUAL_CLOCK = "virtual-clock"
VARIANTS = "variants"
REAL_CLOCK = "real-clock"

SMALL_TABLE_MAX = 3  # A slow test with at most this many cases has no variants.

LIST = "tests/real_clock.txt"
SEEDS = "jepsen_like/sim/test_pinned_seeds.py"

# Each part with the beginnings of its tests' ids, below tests/. The first match counts.
ON_ANY_CLOCK = {
    "false-alarms": [f"{SEEDS}::test_a_seed_that_raised_a_false_alarm_passes"],
    "pinned-seeds": [SEEDS],
    "cold-start": ["integration/test_cold_start.py"],
    "aging": ["integration/test_aging.py"],
    "crowd": ["integration/test_crowd.py"],
    "kubernetes": ["kubernetes/"],
    "docker": ["places/test_docker.py"],
    "podman": ["places/test_image.py"],
    "releases": ["released/"],
    "systemd": ["systemd/"],
}
ON_THE_REAL_CLOCK = {
    "store-tests": [
        *("audit/", "client/", "config/", "core/", "integration/", "members/", "node/", "ownership/", "properties/"),
        *("protocol/", "raft/", "routing/", "storage/", "system/", "transport/"),
    ],
    "gateway-tests": ["gateway/", "hook/", "wireguard/"],
    "tool-tests": [
        "ci/",
        "cli/",
        "doctor/",
        "install/",
        "manage/",
        "page/",
        "places/",
        "plugins/",
        "testing/",
        "test_",
        "waits/",
    ],
    "example-tests": ["examples/"],
    "jepsen-tests": ["jepsen_like/"],
}
IN_ANY_FOLDER = [QUICK, VIRTUAL_CLOCK, VARIANTS]
PARTS = [*IN_ANY_FOLDER, REAL_CLOCK, *ON_ANY_CLOCK, *ON_THE_REAL_CLOCK]


@functools.cache
def listed() -> frozenset[str]:
    return frozenset(entry.replace("LAST_RELEASE", RELEASES[-1].commit) for entry in entries_of(ROOT / LIST))


def look_up(table: dict[str, list[str]], nodeid: str) -> str | None:
    name = nodeid.removeprefix("tests/")
    return next((part for part, beginnings in table.items() if name.startswith(tuple(beginnings))), None)


def part_of(nodeid: str, markers: set[str]) -> str | None:
    """Return the part of a test that is in no large table, or None if its folder is unknown."""
    if "real_clock" in markers and names_of(nodeid) & listed():
        return REAL_CLOCK
    if part := look_up(ON_ANY_CLOCK, nodeid):
        return part
    if "real_clock" in markers:
        return look_up(ON_THE_REAL_CLOCK, nodeid)
    if "slow" not in markers:
        return QUICK
    return VARIANTS if "variant" in markers else VIRTUAL_CLOCK


def variants_among(nodeids: Iterable[str]) -> set[str]:
    """Return two thirds of each large table. Every third case could have the same host, so a hash chooses the rest."""
    tables = defaultdict(list)
    for nodeid in sorted(nodeids, key=lambda nodeid: zlib.crc32(nodeid.encode())):
        tables[nodeid.partition("[")[0]].append(nodeid)
    large = (cases for cases in tables.values() if len(cases) > SMALL_TABLE_MAX)
    return {nodeid for cases in large for nodeid in cases[math.ceil(len(cases) / 3) :]}


def divide(markers: dict[str, set[str]]) -> dict[str, str | None]:
    """Given the markers of each test, return the part of each."""
    found = {nodeid: part_of(nodeid, names) for nodeid, names in markers.items()}
    variants = variants_among(nodeid for nodeid, part in found.items() if part == VIRTUAL_CLOCK)
    return found | dict.fromkeys(variants, VARIANTS)


def all_files() -> list[str]:
    return sorted(file.relative_to(ROOT).as_posix() for file in ROOT.glob("tests/**/test_*.py"))


def files_of(part: str) -> list[str]:
    """Return the files that can have tests of this part. Every process imports every file that it collects."""
    if part == REAL_CLOCK:
        return sorted({entry.partition("::")[0] for entry in listed()})
    if part in IN_ANY_FOLDER:
        return [file for file in all_files() if not look_up(ON_ANY_CLOCK, file)]
    beginnings = tuple(f"tests/{name.partition('::')[0]}" for name in (ON_ANY_CLOCK | ON_THE_REAL_CLOCK)[part])
    return [file for file in all_files() if file.startswith(beginnings)]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", choices=PARTS, help="Run the tests of this step of .ci/run or .ci/deep.")


def takes_whole_part(config: pytest.Config) -> bool:
    return bool(config.getoption("part")) and names_nothing(config)


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart(session: pytest.Session) -> None:
    """Name the files of a small part only. For each named file, pytest goes through its whole folder again."""
    config = session.config
    if takes_whole_part(config):
        part = config.getoption("part")
        config.args = [str(ROOT / path) for path in (["tests"] if part in IN_ANY_FOLDER else files_of(part))]


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if takes_whole_part(config) and config.getoption("part") in IN_ANY_FOLDER:
        return bool(look_up(ON_ANY_CLOCK, collection_path.relative_to(ROOT).as_posix())) or None
    return None


@pytest.hookimpl(tryfirst=True)  # before -k leaves tests out
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if (part := config.getoption("part")) is None:
        return
    division = divide({item.nodeid: {mark.name for mark in item.iter_markers()} for item in items})
    items[:] = [item for item in items if division[item.nodeid] == part]
    if part == REAL_CLOCK and takes_whole_part(config):
        found = {name for item in items for name in names_of(item.nodeid)}
        if stale := sorted(listed() - found):
            raise pytest.UsageError(f"{LIST} names no test on the real clock with {', '.join(stale)}")
