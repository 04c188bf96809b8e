"""Reads command lines, runs them one after the other, and prints the exit status, stdout and stderr of each.

Each runs in a fork of this process, because the imports would take most of the time.
"""

import importlib
import json
import os
import pkgutil
import runpy
import sys
import tempfile

import raftstore.cli
import raftstore.client.client


def run(line):
    outputs = [tempfile.TemporaryFile("w+") for _ in range(2)]  # noqa: SIM115 - The fork must not close them.
    child = os.fork()
    if child == 0:
        for number, file in enumerate(outputs, 1):
            os.dup2(file.fileno(), number)
        sys.argv = ["raftstore", *line.split()]
        runpy.run_module("raftstore", run_name="__main__")
        sys.exit(0)
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    for file in outputs:
        file.seek(0)
    return [status, *(file.read() for file in outputs)]


for module in pkgutil.iter_modules(raftstore.cli.__path__, "raftstore.cli."):
    importlib.import_module(module.name)
print(json.dumps([run(line) for line in json.load(sys.stdin)]))
