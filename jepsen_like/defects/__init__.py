"""Planted defects for runs on real nodes. They show that each rule in a run's table can fail.

| file | job |
|---|---|
| `defect.py` | What such a defect is. |
| `store.py` | The defects that `test` convicts. |
| `handles.py` | The defects that `workers` convicts. |
| `launch.py` | Runs a node or a worker with a defect. |

A defect lives only in the processes that a run starts with `--defect`. Nothing in raftstore can load one.
`jepsen_like/convictions.py` lists them, and requires their conviction.
"""
