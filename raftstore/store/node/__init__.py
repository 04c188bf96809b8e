"""A running node: the core with its threads, its disk, its connections, and the methods that an application calls.

An application calls `Node` in `node.py`, or `BlockingNode` in `blocking.py` if it has threads instead of an event loop.
Unless it is the only thing in its process, the node runs on an event loop of its own, in a thread of its own. An
operation such as `reattach` gets there in this order:

1. `raftstore/session_ops.py` has its method, which `Node` inherits. The method calls `Node._do`.
2. `Requests` in `raftstore/store/core/proposals.py` checks what the caller gave.
3. `bridge.py` takes the request to the node's thread, and the answer back.
4. `admission.py` refuses what this node cannot take, and passes the rest to the core (`raftstore/store/core`).

`runtime.py` starts and stops the parts, and carries news between them. `environment.py` makes those parts that the
simulator replaces. `dispatch.py` calls the application's callbacks, and `releases.py` lets it release a session before
the node gives it up. `callback_threads.py` runs the callbacks of a `BlockingNode`.

What takes several operations has a file each: `migration.py`, `drain.py`, `attach.py` for a client that has arrived
here, `takeover.py` for a node that is gone, and `cluster_changes.py`. `attach` asks a living owner through `fetch.py`,
which answers in `hand_over.py`. `successors.py` chooses who gets sessions, by what gateways say about themselves
(`gateway_reports.py`). `comeback.py` gives the application its sessions back after a gap in the lease.

`host/` has `SessionHost`, the small interface for servers that is built on all this. `workers/` offers the same to
other processes.
"""
