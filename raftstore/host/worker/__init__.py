"""The worker's side of docs/reference/worker-protocol.md. It imports neither the node nor aiohttp.

raftstore/node/workers/deadline.py explains why no two workers serve one session. The connection runs on an event
loop of its own, and `application.py` explains why that is safe.

| file | job | runs on |
|---|---|---|
| `api.py` | The public classes. | the caller's loop or thread |
| `worker.py` | The methods of a host and of its handles. | the caller's loop |
| `connection.py` | Stays connected, sends the calls, and ends them on time. | the connection's loop |
| `calls.py` | A call, and the lines in which new ones wait for their turn. | the connection's loop |
| `held.py` | The worker's handles, from the node's message to their release. | the connection's loop |
| `unreferenced.py` | Tells the node which handles the program no longer references. | the connection's loop |
| `blocked.py` | Tells the node while a plain callback blocks all others. | the connection's loop |
| `stop.py` | Releases all handles when the host stops. | the connection's loop |
| `link.py` | One connection: its requests, its events and its deadline. | the connection's loop |
| `dial.py` | Opens the node's Unix socket, and upgrades it from HTTP. | the connection's loop |
| `application.py` | Calls the callbacks, confirms releases, and notices a stuck program. | the application's loop |
"""
