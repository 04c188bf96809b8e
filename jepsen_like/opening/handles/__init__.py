"""The opening of `workers`: scenes that try each rule of handles on real nodes, with workers and with embedded hosts.

It has clusters of its own, so the random faults begin with the same sessions, workers and plan as without it. A
*server* is a process with a host of either kind, so a scene is written once for both.

| file | job |
|---|---|
| `opening.py` | Lists the clusters with their scenes, and plays them. |
| `stage.py` | One cluster: its nodes, and the servers that all scenes share. |
| `puppet.py`, `embedded.py` | The program of a server. It does what it is told, and watches its handles. |
| `servers.py` | Steers such a program. |
| `messages.py` | What those two send each other. |
| `script.py` | One take's faults and verdicts. **Explains why a slow machine is never accused.** |
| `clients.py` | One session's calls, and what must hold for each of its handles. |
| `api.py` | Low-level calls, and timers on the cluster's clock. |
| `moves.py`, `rebinds.py`, `refusals.py`, `races.py`, `ends.py`, `answers.py` | The scenes without faults. |
| `worker_faults.py`, `node_faults.py` | The scenes with faults. |
| `timers.py`, `releases.py` | The scenes of the cluster with short timers and other options. |
"""
