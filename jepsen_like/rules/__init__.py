"""The rules that a run on real nodes tries, and the table that says whether they held.

| file | job |
|---|---|
| `rule.py` | What a rule is. |
| `store.py` | The rules that `test` tries. |
| `handles.py` | The rules that `workers` tries. |
| `tally.py` | Counts each rule's trials in a history, and prints the table. |

Each outcome of a call has its rules, in one of the two runs:

| outcome | rules |
|---|---|
| a handle or a `Session` | `synced`, `sync-first`, `crash`, `saved-value` |
| `Rejected` | `reason`, `no-effect`, `no-eviction`, `proof-unspent` |
| `Unavailable` | `no-effect`, `fail-closed`, `cut-off-refuses` |
| `OutcomeUnknown` | `deadline`, `outcome` |
| `InvalidArgument` | `bad-argument` |

`jepsen_like/opening` produces each rule's situation, and `jepsen_like/defects` has a defect that breaks it. Like the
checkers, this package imports nothing from raftstore.
"""
