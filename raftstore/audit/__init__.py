"""Public aliases for the audit result types, which live in `raftstore.store.audit`."""
