"""The calls that take several steps, and the one driver that runs them all.

| file | job |
|---|---|
| `call.py` | What a call is, what its steps can wait for, and when it may be refused. |
| `driver.py` | Advances all calls in batches. **It alone retries, queues, times out and cancels.** |
| `backoff.py` | Lets a call sleep until another attempt can have a different result. |
| `call_time.py` | A call's deadline, which holds even if the node's loop does not run. |
| `fetch.py` | Asks a session's owner to release it. |
| `attach.py` | `Node.attach`. The calls of hosts and workers are in `../handles/`. |
| `node_api.py` | What calls need from `Node`. |
"""
