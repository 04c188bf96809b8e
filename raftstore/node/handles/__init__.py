"""The node's side of `SessionHost` and of workers: the calls that bind a session, and a handle for each binding.

`reconnect.py` follows one call from the public method to the state machine.

| file | job |
|---|---|
| `holder.py` | The calls of one host or worker. |
| `login.py`, `reconnect.py`, `reads.py` | The steps of those calls, which `../calls/driver.py` runs. |
| `own_reconnects.py` | Lets the reconnects of one node take turns. |
| `adoption.py` | Binds a session that has arrived without a call. |
| `host_call.py` | What all calls of a host share: what they wait out, and how they ask an owner. |
| `binding.py` | What the three that bind share: the previous handle goes, and the next one opens. |
| `recent_connects.py` | When each client last connected, for reads that a worker has held. |
| `ending.py` | Ends a session from any node. **Explains why no handle is live afterwards.** |
| `application.py` | What the node asks of handles. |
| `registry.py` | Opens and ends the handles of a node. It holds the parts below. |
| `entries.py`, `states.py` | What the node knows about each handle, and the table of the states in which it ends. |
| `reconciler.py` | Decides about each session that is here without a handle. **Nothing else does.** |
| `origins.py`, `arrivals.py` | Which bindings it must leave to low-level callers, and which holder gets an offer. |
| `refusals.py` | Logs replays and conflicts. |
| `statistics.py` | Times the calls, and counts why handles end. |
| `release.py` | Calls `on_release` for each handle that has ended, and saves its last value. |
| `writes.py` | The writes that a handle makes to its session: save, rebind, close and logout. |
| `write_queue.py` | Keeps a handle's writes in order, and merges the saves and the rebinds that wait. |
| `pending_writes.py` | The writes that can still commit. **Explains why a new handle has every acknowledged value.** |
| `ttl.py`, `session_timers.py` | Renews the TTL, and ends a worker's handle when it expires. |
| `notes.py` | Bounds what the node remembers about sessions. |
"""
