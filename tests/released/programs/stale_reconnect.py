"""Reconnects a session twice after one `get`, with two tokens, and prints how the second call ends."""

import json

from raftstore import Binding, BlockingWorkerHost, Rejected

BINDING = Binding("t1", "udp", "198.51.100.7:51820")

with BlockingWorkerHost("run/vpn-1.sock") as host:
    host.login("alice", binding=BINDING)
    session = host.get("alice")
    host.reconnect(session, binding=BINDING, token=b"first")
    try:
        host.reconnect(session, binding=BINDING, token=b"second")
    except Rejected as refusal:
        print(json.dumps(refusal.reason))
    else:
        print(json.dumps("accepted"))
