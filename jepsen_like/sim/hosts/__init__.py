"""Servers built on `SessionHost`, with their clients and checks.

- `program` is the server, and `writes` are its saves and logouts. `clients` are its callers, and `steps` records the
  operations of each call.
- The files named `*_traffic` add saves, claims, racing reconnects and calls of `end`. `race_steps` and `end_calls`
  record what only the nodes see of the last two.
- The files named `*_watch` are checks during the run. `health` tracks which nodes have had time to do their duties.
"""
