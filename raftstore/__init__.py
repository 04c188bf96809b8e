"""Lets a few VPN gateways agree on which one owns each session, and check that ownership before they act.

A server embeds a `Node`, configured by the `ClusterConfig` from its `cluster.conf`, and wraps it in a `SessionHost`.
The host's `login` and `reconnect` return a handle, which is live for as long as the server may serve that client.
Threaded programs use `BlockingNode` and `BlockingSessionHost`. A process that runs alongside `raftstore run` gets the
same handles from a `WorkerHost`.
"""

# Where to start reading. docs/internals/architecture.md has the layers.
#
#   the state machine     ownership/machine.py, with its rules in ownership/transitions.py
#   the lease             core/lease.py
#   a login, a reconnect  node/handles/login.py and reconnect.py, behind the public calls in host/methods.py
#   the hand-over         node/calls/fetch.py asks, and node/moves/hand_over.py answers
#   the stop              node/shutdown.py
#   the audit trail       audit/trail.py
#   `raftstore status`    manage/status/, which cli/status.py prints. Each node answers from node/status.py.

# Nodes need this module, and Python refuses to import it once the main thread has returned. `Node` is imported later.
import concurrent.futures.thread  # noqa: F401
from importlib.machinery import PathFinder
from typing import TYPE_CHECKING

from raftstore.errors import (
    ChangeUnknown,
    ConfigError,
    CorruptionError,
    DirectoryInUseError,
    FormatError,
    InvalidArgument,
    OutcomeUnknown,
    RaftstoreError,
    Rejected,
    StorageError,
    TransportError,
    Unavailable,
)
from raftstore.system.gc_tuning import calm_collector
from raftstore.system.lazy_imports import import_name
from raftstore.types import Binding, ListedSession, OpId, Reason, Session, SessionState, Table
from raftstore.version import __version__

__all__ = [
    "Binding",
    "BlockingHost",
    "BlockingNode",
    "BlockingSessionHandle",
    "BlockingSessionHost",
    "BlockingWorkerHost",
    "ChangeUnknown",
    "ClusterConfig",
    "ConfigError",
    "CorruptionError",
    "DirectoryInUseError",
    "EndReason",
    "FormatError",
    "Gateway",
    "Host",
    "InvalidArgument",
    "ListedSession",
    "Move",
    "MoveCause",
    "Node",
    "Notice",
    "OpId",
    "OutcomeUnknown",
    "RaftstoreError",
    "Reason",
    "Rejected",
    "Seal",
    "SealError",
    "Session",
    "SessionHandle",
    "SessionHost",
    "SessionState",
    "StorageError",
    "Table",
    "TransportError",
    "Unavailable",
    "WorkerHost",
    "__version__",
    "blocking_local_cluster",
    "calm_collector",
    "local_cluster",
]

# Whether the compiled build is installed (docs/internals/speed.md). This only looks for the file of the ownership
# machine, because importing the machine would slow down every start of the command line.
_machine = PathFinder.find_spec("machine", [f"{path}/ownership" for path in __path__])
IS_COMPILED = _machine is not None and not str(_machine.origin).endswith(".py")

# A node depends on many libraries. The command line imports this module too but rarely runs a node, so the following
# names are imported on first use.
if TYPE_CHECKING:
    from raftstore.config import ClusterConfig
    from raftstore.gateway import Gateway
    from raftstore.host.end_reasons import EndReason, Move, MoveCause
    from raftstore.host.handle import BlockingSessionHandle, SessionHandle
    from raftstore.host.methods import BlockingHost, Host
    from raftstore.host.notices import Notice
    from raftstore.host.worker.api import BlockingWorkerHost, WorkerHost
    from raftstore.local import blocking_local_cluster, local_cluster
    from raftstore.node.blocking import BlockingNode
    from raftstore.node.node import Node
    from raftstore.node.session_host import BlockingSessionHost, SessionHost
    from raftstore.sealing import Seal, SealError
else:
    _MODULE_OF = {
        "BlockingHost": "raftstore.host.methods",
        "BlockingNode": "raftstore.node.blocking",
        "BlockingSessionHandle": "raftstore.host.handle",
        "BlockingSessionHost": "raftstore.node.session_host",
        "BlockingWorkerHost": "raftstore.host.worker.api",
        "ClusterConfig": "raftstore.config",
        "EndReason": "raftstore.host.end_reasons",
        "Gateway": "raftstore.gateway",
        "Host": "raftstore.host.methods",
        "Move": "raftstore.host.end_reasons",
        "MoveCause": "raftstore.host.end_reasons",
        "Node": "raftstore.node.node",
        "Notice": "raftstore.host.notices",
        "Seal": "raftstore.sealing",
        "SealError": "raftstore.sealing",
        "SessionHandle": "raftstore.host.handle",
        "SessionHost": "raftstore.node.session_host",
        "WorkerHost": "raftstore.host.worker.api",
        "blocking_local_cluster": "raftstore.local",
        "local_cluster": "raftstore.local",
    }

    def __getattr__(name: str) -> object:
        """Import a public name. Python calls this only for names that the module does not have yet."""
        if name not in _MODULE_OF:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        value = globals()[name] = import_name(_MODULE_OF[name], name)
        return value

    def __dir__() -> list[str]:
        """Include the names that are not imported yet, so that help() and editors show them."""
        return sorted({*globals(), *__all__})
