"""The public names of the results of an audit. They live in `raftstore.store.audit`."""
