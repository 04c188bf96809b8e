"""The worker's side of the worker protocol (docs/worker-protocol.md). It imports neither the node nor aiohttp.

raftstore/store/node/workers/deadline.py explains why no two workers serve one session.

| file | job |
|---|---|
| `api.py` | The public classes. |
| `worker.py` | Maintains the connection, and implements the methods of a host and its handles. |
| `held.py` | The worker's handles, and their callbacks. |
| `link.py` | One connection: its requests, its events and its deadline. |
| `dial.py` | Opens the node's Unix socket, and upgrades it from HTTP. |
"""
