"""The WireGuard side of each mode. Start with `sides.py`. The mode rules are in `raftstore/gateway/modes/`."""
