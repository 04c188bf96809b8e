"""Runs a Python program with a planted defect.

`python -m jepsen_like.defects.launch NAME raftstore run --node n1` does what `python -m raftstore run --node n1` does,
in a build that has this defect.
"""

import runpy
import sys

from jepsen_like.defects.handles import HANDLE_DEFECTS
from jepsen_like.defects.store import STORE_DEFECTS


def main() -> None:
    _, name, *sys.argv = sys.argv
    with {**STORE_DEFECTS, **HANDLE_DEFECTS}[name].plant():
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
