"""What a WireGuard client is: its entry in the shared table, its keys, its file, and who may stand beside it."""
