"""The rules that a run on real nodes tries, and the table that says whether they held.

| file | job |
|---|---|
| `rule.py` | What a rule is. |
| `store.py` | The rules that `test` tries. |
| `handles.py` | The rules that `workers` tries. |
| `tally.py` | Counts each rule's trials in a history, and prints the table. |

`jepsen_like/opening` produces each rule's situation, and `jepsen_like/defects` has a defect that breaks it. Like the
checkers, this package imports nothing from raftstore.
"""
