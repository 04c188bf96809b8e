"""Proves with real packets that a gateway works, as a WireGuard client in one UDP socket, without a device or root.

`protocol.py` is the initiator's side of WireGuard, and `packets.py` builds and reads what travels in the tunnel. Both
work without sockets, clocks and threads.
"""
