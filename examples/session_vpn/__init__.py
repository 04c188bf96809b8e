"""A small VPN over UDP whose sessions outlive their nodes. Each node embeds raftstore, or has worker processes.

**This is a teaching example. Its protocol has had no security review, so do not protect real traffic with it.**

    python -m examples.session_vpn demo
    python -m examples.session_vpn download  # as root

| file | job |
|---|---|
| `server.py` | One node: logins, reconnects and the callbacks of its host. **Begin here.** |
| `tunnel.py` | The packets of one handle, a drain's notice, and a client's new address. |
| `relay.py` | Holds packets during a move, and passes them to the next owner. |
| `values.py`, `ledger.py`, `logs.py` | What a session's value holds, its final byte count, and the log's fields. |
| `worker.py` | The same server as a worker alongside `raftstore run`. `with-workers` starts a node with two. |
| `client.py` | Logs in, and keeps its session when its node or its own address changes. |
| `protocol.py`, `channel.py` | The messages, and the traffic keys and counters of one binding. |
| `cookies.py` | Proves that a request is fresh, and that its sender receives packets at its source address. |
| `keys.py`, `tun.py`, `arp.py` | The key files, the TUN device with its pool of addresses, and the return path. |
| `__main__.py`, `demo.py`, `probe.py` | The commands, the demo, and the probe for `python -m jepsen_like check`. |
| `download/` | Takes a real download through five faults. It tests the VPN, and is no part of it. |
"""
