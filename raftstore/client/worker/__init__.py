"""A worker's end of the worker protocol (docs/worker-protocol.md). It imports neither the node nor aiohttp.

raftstore/store/node/workers/deadline.py explains why no two workers serve one session.

| file | job |
|---|---|
| `api.py` | The public classes. |
| `worker.py` | Keeps a connection, and makes the calls of a host and of its handles. |
| `held.py` | The worker's handles, and their callbacks. |
| `link.py` | One connection: its requests, its events and its deadline. |
| `dial.py` | Opens the node's Unix socket, and upgrades it from HTTP. |
"""
