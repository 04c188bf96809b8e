"""A running node: the core with its threads, its disk, its connections, and the methods that an application calls.

An application calls `Node` in `node.py`, or `BlockingNode` in `blocking.py` if it uses threads instead of an event
loop. `session_host.py` adds `SessionHost`. `runtime.py` assembles the parts below, `shutdown.py` stops them, and
`environment.py` creates what the simulator replaces. Gateways use `gateway_api.py`, and `raftstore run` uses
`service_api.py`. `status.py` and `settled_check.py` have the health checks, and `health_port.py` serves them.
`cluster_changes.py` bootstraps a cluster and changes its map, and `event_log.py` remembers unusual events.

Each part imports only those below it, even for its annotations:

| part | job |
|---|---|
| `http/` | the HTTP API, with its metrics |
| `workers/` | handles for other processes |
| `handles/` | handles: login, reconnect and release |
| `calls/` | the driver that runs every call of several steps, and `attach` |
| `moves/` | how sessions move: hand-over, migration, drain and takeover |
| `serving/` | who serves them |
| `requests/` | how requests get in |
| `disk/` | the log and the snapshots. It needs none of the other parts. |

Unless it has the process to itself, the node runs its own event loop in a dedicated thread. An operation such as
`reattach` reaches that loop as follows:

1. `raftstore/session_ops.py` defines the method, which `Node` inherits. It calls `Node._do`.
2. `Requests` in `raftstore/core/proposals.py` validates the arguments.
3. `raftstore/system/bridge.py` carries the request to the node's thread, and the result back.
4. `requests/admission.py` refuses what this node cannot accept, and passes the rest to `raftstore/core`.

The node touches no device and forwards no packet, but it does know about gateways. It replicates their reports, refuses
to take clients from one without a gate, and places the leader with regard to the virtual IP.

These are the threads of a node and its workers:

- **The event loop** runs the connections, Raft and the machine, and answers. It never writes to disk, or runs the
  embedding program's code. In `raftstore run` it is in the main thread, together with the HTTP API. Long responses,
  such as pages of sessions, are built in slices, so that the loop can run in between.
- **Log** writes entries and votes, with one fsync for all that are pending. It decides nothing.
- **Snapshots** writes, receives and restores snapshots, and never delays an fsync of the log.
- **Audit** writes the audit files twice a second, and compresses or deletes closed ones in between. It never delays an
  operation.
- **Watchdog** fences the node when the event loop is blocked, and does nothing else.
- **Files** opens and closes the data directory and the audit files. It stays alive in between, so a stop needs no new
  thread. Python's executors would not do, because they end with the main thread.
- **Resolve** looks up the host names of peers, so that they never block the event loop.
- **Logging,** one per process, calls the program's log handlers with the records that the node's threads have queued.
  It never blocks those threads. A full queue drops records, and the log says how many.
- **Calls,** in a `BlockingNode`, awaits the calls of the program's threads. It never runs the program's code.
- **Callbacks,** in a `BlockingNode`, runs the callbacks in order, and delays no call but one that needs `on_release`.
  If a callback makes such a call, `on_release` runs on another thread while the caller waits.
- **Notices** run the plain `on_notice` of a blocking host, and end when no notice is left.
- **Worker,** one per `WorkerHost` or `BlockingWorkerHost`, renews the worker's deadline, sends its calls, and ends
  released handles. It never runs the program's code.
"""
