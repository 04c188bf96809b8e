"""What a node keeps on its disk: its log, its votes and its snapshots.

`Store` in `store.py` is the data directory, and the only way to change it. A running node uses it through `writer.py`,
which writes on other threads. A log entry reaches the disk in this order:

1. `writer.py` takes all queued jobs, so that one sync covers them.
2. `store.py` passes the entries to the log.
3. `wal.py` writes them into the log's newest file, and syncs it. `wal_format.py` defines the bytes.

When a node starts, `wal_reading.py` decides which bytes of the log are valid. `hard_state.py` keeps the votes, and
`snapshot.py` the snapshots. `identity.py` records which node the directory belongs to, and `markers.py` whether a
node may start on it. `format_check.py` rejects files from other releases. `values.py` has the types that all of these
share, and `inspect.py` lets operators examine a directory. `last_values.py` keeps what a stop could not save, and
`converted.py` what a node must know about data that was converted from format 1.

Another thread writes snapshots while the node serves. If a snapshot is cheap, the node writes it early, and also at the
end of a graceful shutdown, because that shortens a restart.
"""
