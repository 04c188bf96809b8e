"""The node's end of docs/reference/worker-protocol.md. The other end is in raftstore/host/worker.

| file | job |
|---|---|
| `deadline.py` | A worker's deadline. **Explains why no two workers serve one session.** |
| `worker.py` | One worker as the holder of handles: their events, their releases, and the loss of the worker. |
| `link.py` | One connection: it reads requests, and answers them. |
| `queues.py` | Makes its calls wait, so that deadlines and releases go first. |
"""
