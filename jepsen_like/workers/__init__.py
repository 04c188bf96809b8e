"""Checks that real worker processes never share a session or lose its value, and that `end` is certain.

| file | job |
|---|---|
| `command.py` | The `workers` command, and what it prints. |
| `run.py` | One run: the opening in `jepsen_like/opening/handles`, and then the random faults. |
| `program.py` | The server that each worker process runs, and its journal. |
| `processes.py` | The processes of the nodes and the workers, and their faults. |
| `schedule.py` | The order of the faults, from a seed. |
| `overlaps.py` | Finds two live handles of one session. |
| `survivors.py` | Finds a handle that was live after `end` had returned. |
| `outcome.py` | Applies the model of values to the history, and says whether the run could have found anything. |
"""
