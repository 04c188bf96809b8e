"""A running node: the core with its threads, its disk, its connections, and the methods that an application calls.

An application calls `Node` in `node.py`, or `BlockingNode` in `blocking.py` if it uses threads instead of an event
loop. Unless it has the process to itself, the node runs its own event loop in a dedicated thread. An operation such as
`reattach` reaches that loop as follows:

1. `raftstore/session_ops.py` defines the method, which `Node` inherits. It calls `Node._do`.
2. `Requests` in `raftstore/store/core/proposals.py` validates the arguments.
3. `bridge.py` carries the request to the node's thread, and the result back.
4. `admission.py` refuses what this node cannot accept, and passes the rest to the core (`raftstore/store/core`).

`runtime.py` starts and stops the components, and passes events between them. `environment.py` creates the components
that the simulator replaces. `dispatch.py` calls the application's callbacks, and `releases.py` lets the application
release a session before the node gives it up. `callback_threads.py` runs the callbacks of a `BlockingNode`.

Each multi-step procedure has its own file: `migration.py`, `drain.py`, `attach.py` for a client that has arrived here,
`takeover.py` for a lost node, and `cluster_changes.py`. `attach` asks a live owner for the session through `fetch.py`,
and the owner responds in `hand_over.py`. `successors.py` chooses which nodes receive sessions, based on the gateways'
reports (`gateway_reports.py`). `comeback.py` returns the application's sessions to it after a gap in the lease.

`host/` contains `SessionHost`, the small interface for servers that is built on all this. `workers/` offers the same
interface to other processes.
"""
