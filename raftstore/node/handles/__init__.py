"""`SessionHost`: two calls that bind a session, and a handle for each binding.

| file | job |
|---|---|
| `server.py` | What the node asks of handles. The public classes are in `../session_host.py`. |
| `methods.py` | The methods that all four host classes share. |
| `holder.py`, `arguments.py` | The calls of a host or a worker, and argument validation. |
| `callbacks.py` | Paces `on_arrival` and `on_release`, and refuses calls that would wait for their own callback. |
| `recent_connects.py` | When each client last connected, for reads that a worker has held. |
| `timeouts.py` | Ends a call on time even if the node's loop does not run. |
| `retry.py` | How a call queues, reads, takes its session's turn, and tries again. |
| `binder.py` | Login, reconnect, and taking up an arrived session. **Explains why a replay evicts no one.** |
| `new_login.py` | The login of an id that this replica does not know, which needs no read. |
| `ending.py` | Ends a session from any node. **Explains why no handle is live afterwards.** |
| `handles.py` | The handle. **Explains why a session has one live handle.** |
| `registry.py` | Opens and ends the handles of a node. It holds the parts below. |
| `entries.py`, `states.py` | What the node knows about each handle, and the table of the states in which it ends. |
| `reconciler.py` | Decides about each session that is here without a handle. **Nothing else does.** |
| `origins.py`, `arrivals.py` | Which bindings it must leave to low-level callers, and which holder gets an offer. |
| `refusals.py` | Logs replays and conflicts. |
| `statistics.py` | Times the calls, and counts why handles end. |
| `release.py` | Calls `on_release` for each handle that has ended, and saves its last value. |
| `writes.py` | The writes that a handle makes to its session: save, close and logout. |
| `write_queue.py` | Keeps a handle's writes in order, and merges the saves that wait. |
| `pending_writes.py` | The writes that can still commit. **Explains why a new handle has every acknowledged value.** |
| `ttl.py`, `session_timers.py` | Renews the TTL, and ends a worker's handle when it expires. |
| `references.py` | Finds out whether the program still references a handle. |
| `slots.py` | Bounds the calls that run at once. |
| `backoff.py` | Lets calls sleep until another attempt can succeed. |
| `backlog.py`, `notes.py` | Bounds and slices the background work, and what the node remembers about sessions. |
"""
