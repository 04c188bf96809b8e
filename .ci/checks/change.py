"""Runs the checks that every change must pass, on a copy of the working tree. It needs root, and Debian.

Its inputs are fixed: the versions in .ci/constraints.txt, the tests and the seeds. A full run reuses no result, and
starts no further step after a failure. .ci/deep has all other checks.

`.ci/run quick` runs only the linters, the type check and the quick tests, with the programs in .venv or in PATH.
"""

import sys
from functools import partial

from checks import common
from checks.common import INSTALL, NOTES, PAGES, PROGRAMS, TESTS, compilation, digests
from checks.machine import ENVIRONMENT, PROJECT, root
from checks.record import Record
from checks.runner import main
from checks.source import Source

TIMEOUT_S = 3000  # for each step; over twice what the longest takes on a slow machine

check = partial(common.check, timeout_s=TIMEOUT_S)
part = partial(common.part, timeout_s=TIMEOUT_S)

# Two steps run at a time, except for the last two, which use the real clock. So the short ones pass beside the tests.
STEPS = [
    INSTALL,
    PROGRAMS,
    check("ruff", "check the style of all code", "ruff check .; ruff format --check .", shares_machine=True),
    check("mypy", "check the types of the source", "mypy --strict -p raftstore -p jepsen_like", shares_machine=True),
    check("imports", "check the layers", "lint-imports", shares_machine=True),
    check("quick", "run the README's test command", "tests", needs=["programs"], checks=[root], shares_machine=True),
    compilation("compiled", "build the compiled modules, without the slow optimizations of C", optimization=0),
    check(
        "manual",
        "build the site, without warnings or broken links",
        'sphinx-build -q -W --keep-going -n docs "$out"',
        shares_machine=True,
    ),
    check(
        "plain",
        "install as the README says, without any extra",
        '"$python" -m venv "$out"; "$out/bin/pip" install --quiet .',
        is_reproducible=True,
        shares_machine=True,
    ),
    digests("digests", build="compiled"),
    part("virtual-clock", "run the slow tests on the virtual clock", shares_machine=True),
    check(
        "defects",
        "find every planted defect",
        "python -m jepsen_like mutants --replay",
        ignores=[*PAGES, *TESTS],
        shares_machine=True,
    ),
    check(
        "fixed-seeds",
        "simulate a few seeds of each workload",
        """
        seed=0
        seeds 4
        seeds 2 --with workers --with claims
        seeds 4 --workload sticky
        seeds 4 --workload gateway
        seeds 2 --workload gateway --gateway-timing --short-lease
        seed=339 # These have three nodes, and no crowd.
        seeds 2 --with ends
        seeds 2 --with workers --with ends
        """,
        ignores=[*PAGES, *TESTS],
        shares_machine=True,
    ),
    check("demo", "run the README's demo", 'cd "$out"; "$kept/plain/bin/raftstore" demo', needs=["plain"]),
    part("real-clock", "run the tests in tests/real_clock.txt", "-n 3", ignores=[*NOTES, "!CHANGELOG.md"]),
]

if __name__ == "__main__":
    record = Record(Source.working_tree(PROJECT), STEPS)
    sys.exit(main(".ci/run", __doc__, record, ENVIRONMENT, resumes=False, fails_fast=True))
