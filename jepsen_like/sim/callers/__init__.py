"""The load on the low-level API of the nodes.

- `load` calls every operation, and `rivals` ask for another node's sessions at the worst moment.
- `arrivals` simulates clients whose `attach` calls race, and `attach_calls` records those calls.
- `programs` runs the manual's `recipe` on every node.
- `operators` change the shared table, and `promises` simulates data paths in other processes.
"""
