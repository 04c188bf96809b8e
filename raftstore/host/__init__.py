"""Handles and callbacks, as a program sees them. Embedded hosts and workers share this, so it imports no node.

| file | job |
|---|---|
| `methods.py`, `arguments.py` | `login`, `reconnect` and the other methods that all four host classes inherit. |
| `handle.py` | The handle. **Explains why a session has one live handle.** |
| `end_reasons.py` | What a handle says about its end. |
| `live_handles.py` | A host's own live handles, by id. |
| `references.py` | Finds out whether the program still references a handle. |
| `slots.py` | Bounds the calls that run at once. |
| `callbacks.py` | Calls `on_arrival` and `on_release`, and refuses calls that would wait for their own callback. |
| `notices.py` | `Notice`, and the calls of `on_notice`, which nothing waits for. |
| `dispatch.py`, `callback_checks.py` | Calls the callbacks of a `Node`, and checks their signatures. |
| `callback_threads.py`, `plain_callbacks.py` | Lets the callbacks of the blocking classes block. |
| `pacing.py` | Keeps callbacks from piling up on their event loop. |
| `release_window.py` | How many releases are open at once. |
| `losses.py` | Counts the last values that do not reach the cluster. |
| `worker/` | `WorkerHost`, for a process beside the node. |

`SessionHost` is in `raftstore/node/session_host.py`, and the node's side of each call in `raftstore/node/handles/`.
"""
