"""What WireGuard does for each mode. The rules of the modes are in `raftstore/gateway/modes/`."""
