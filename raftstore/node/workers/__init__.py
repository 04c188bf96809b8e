"""The node's end of docs/reference/worker-protocol.md. The other end is in raftstore/host/worker.

| file | job |
|---|---|
| `deadline.py` | A worker's deadline. **Explains why no two workers serve one session.** |
| `worker.py` | One worker as the holder of handles: their events, their releases, and the loss of the worker. |
| `release_window.py` | How many releases a stop or a drain requests from it at once, and how long it may be silent. |
| `link.py` | One connection: it reads requests, and answers them. |
| `queues.py` | Makes its calls wait, so that deadlines and releases go first. |
| `worker_wire.py` | The line framing and its limits. Both ends use it. |
"""
