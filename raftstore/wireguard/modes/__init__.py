"""What WireGuard does for each mode. Begin at `sides.py`. The rules of the modes are in `raftstore/gateway/modes/`."""
