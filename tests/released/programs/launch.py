"""Runs `raftstore`, or a program of this folder, with the code of one tree: launch.py TREE PROGRAM [ARGUMENT...]

Every process of these tests starts here. Today's raftstore is installed too, and a test that ran it instead of a
release would always pass. So the process exits unless the package comes from the tree.
"""

import os
import runpy
import sys
from pathlib import Path


def main():
    tree, program, *arguments = sys.argv[1:]
    sys.path.insert(0, tree)
    os.environ["PYTHONPATH"] = tree  # for the processes that this one starts

    import raftstore

    if list(raftstore.__path__) != [str(Path(tree, "raftstore"))]:
        sys.exit(f"raftstore was imported from {raftstore.__file__}, and not from {tree}")
    sys.argv = [program, *arguments]
    if program == "raftstore":
        runpy.run_module("raftstore", run_name="__main__")
    else:
        runpy.run_path(str(Path(__file__).with_name(program)), run_name="__main__")


main()
