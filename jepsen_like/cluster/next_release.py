"""Runs a program with the next release of raftstore, which supports one more protocol level.

That release is hypothetical. `jepsen_like/sim/releases.py` describes how it differs.

`python -m jepsen_like.cluster.next_release raftstore run --node n1` does what `python -m raftstore run --node n1` does
with the current release.
"""

import runpy
import sys

from jepsen_like.sim.patching import patched
from jepsen_like.sim.releases import NEW, two_releases
from raftstore.core import core
from raftstore.manage.backup import saving as backup


def main() -> None:
    del sys.argv[0]  # What is left is the name of the program, and its arguments.
    with two_releases(), patched(core, "LEVEL_MAX", NEW), patched(backup, "LEVEL_MAX", NEW):
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
