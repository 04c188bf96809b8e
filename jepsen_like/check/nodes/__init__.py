"""Tests somebody's own node that is no `Gateway`, from outside: by its command, its API, and a probe as its client.

| file | job |
|---|---|
| `commands.py` | The user's two command lines, and their placeholders. |
| `cluster.py`, `probe.py` | The processes of the three nodes with their faults, and the process of one client. |
| `story.py` | What was seen of one client. **Read here why no conviction is false.** |
| `client.py` | Asks the cluster and the probe about one client, again and again. |
| `run.py`, `schedule.py` | One check from start to verdict, and the faults and moves that its seed chooses. |
| `outcome.py` | The verdict as text, and the files and pages of a run. |
"""
