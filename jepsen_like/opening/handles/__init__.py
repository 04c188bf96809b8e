"""The opening of `workers`: scenes that try each rule of handles on real nodes and worker processes.

It has a cluster of its own, so the random faults begin with the same sessions, workers and plan as without it.

| file | job |
|---|---|
| `opening.py` | Lists the scenes, and plays them. |
| `stage.py` | The nodes, and the workers that all scenes share. |
| `puppet.py` | The program of a worker. It does what it is told, and watches its handles. |
| `workers.py` | Steers such a program. |
| `messages.py` | What those two send each other. |
| `script.py` | One take's faults and verdicts. **Explains why a slow machine is never accused.** |
| `clients.py` | One session's calls, and what must hold for each of its handles. |
| `moves.py`, `refusals.py`, `races.py`, `ends.py` | The scenes without faults. |
| `worker_faults.py`, `node_faults.py` | The scenes with faults. |
"""
