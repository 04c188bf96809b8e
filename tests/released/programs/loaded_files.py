"""Imports what a node runs, and prints the files that the raftstore modules came from."""

import json
import sys

import raftstore.cli.run  # noqa: F401

print(json.dumps([module.__file__ for name, module in sys.modules.items() if name.split(".")[0] == "raftstore"]))
