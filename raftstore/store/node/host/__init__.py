"""`SessionHost`: two calls that bind a session, and a handle for each binding.

| file | job |
|---|---|
| `api.py` | The public classes. |
| `holder.py`, `arguments.py` | The calls of a host or a worker, and the checks of what callers give. |
| `binders.py` | Login, reconnect, and taking up an arrived session. **Read here why a replay evicts nobody.** |
| `handles.py` | The handle. **Read here why a session has one live handle.** |
| `bindings.py` | Opens and ends the handles of a node. It holds the next four parts. |
| `arrivals.py` | Finds a holder for each session that is here without a handle. |
| `unreleased.py` | Calls `on_release` for each handle that has ended, and saves its last value. |
| `writes.py` | What a handle changes in its session: it saves, closes and logs out. |
| `keep_alive.py` | Renews the time to live. |
| `backlog.py` | Bounds the work in the background. |
"""
