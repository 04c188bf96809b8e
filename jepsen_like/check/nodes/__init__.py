"""Black-box tests of a user's node that is not a `Gateway`, through its command, its API and a probe client.

| file | job |
|---|---|
| `commands.py` | The user's two command lines, and their placeholders. |
| `cluster.py`, `probe.py` | The processes of the three nodes with their faults, and the process of one client. |
| `story.py` | The observations of one client. **Explains why there are no false positives.** |
| `client.py` | Polls the cluster and the probe about one client. |
| `resuming.py` | Resumes a paused process with a ping in its queue, and tells whether that came in time. |
| `run.py`, `schedule.py` | One check from start to verdict, and its seeded schedule of faults and moves. |
| `outcome.py` | The verdict as text, and the files and pages of a run. |
"""
