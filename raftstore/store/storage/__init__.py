"""What a node keeps on its disk: its log, its votes and its snapshots.

`Store` in `store.py` is the data directory, and the only way to change it. A running node uses it through `worker.py`,
which writes on other threads. An entry of the log gets to the disk in this order:

1. `worker.py` takes all jobs that wait, so that one sync covers them.
2. `store.py` passes the entries to the log.
3. `wal.py` writes them into the log's newest file, and syncs it. `wal_format.py` defines the bytes.

When a node starts, `wal_reading.py` decides which bytes of the log count. `hard_state.py` keeps the votes, and
`snapshot.py` the snapshots. `identity.py` says to whom the directory belongs, and `start_mark.py` that `init` has
made it. `survey.py` refuses files of other releases. `values.py` has the types that all of these share, and
`inspect.py` looks into a directory for people.
"""
