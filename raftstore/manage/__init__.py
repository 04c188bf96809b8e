"""Operator procedures as functions. The command line calls them, and so can your program.

They return values, raise subclasses of `RaftstoreError`, and print nothing. A file that cannot be read or written
raises OSError. Those that may wait accept `progress`, a function such as `print` that receives human-readable messages.
"""

import ast
from pathlib import Path

from raftstore.system.lazy_imports import import_name

# Start with `cluster.py`, through which the procedures reach the nodes. Each folder has the procedures of one subject,
# such as `status/` for `raftstore status`. The other files are:
#
#   credentials.py, views.py              what a procedure presents to the nodes, and what they answer
#   installed_node.py                     finds the socket of this machine's service
#   new_cluster.py, data_directory.py     write the files of a new cluster
#   cluster_map.py                        reads and changes the members and the shared settings
#   maintenance.py, majority.py           move work off a node, and tell whether it may stop
#   explaining.py, ending.py              tell whether a session is served, and end it
#   errors.py, progress.py, starting.py   the procedures' errors, their messages, and their advice on starting nodes
#
# `__init__.pyi` lists the public names and where each is defined. Every command imports this package but needs only a
# few of its modules, so each name is imported on first use.
_HOMES = {
    imported.name: statement.module
    for statement in ast.parse(Path(__file__).with_suffix(".pyi").read_bytes()).body
    if isinstance(statement, ast.ImportFrom)
    for imported in statement.names
}

__all__ = sorted(_HOMES)


def __getattr__(name: str) -> object:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_name(_HOMES[name], name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
