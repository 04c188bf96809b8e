"""The connections between the nodes of a cluster.

`PeerLinks` keeps one connection to each other node, and sends and receives messages over it. Both sides authenticate
with certificates. This package does not know what the messages mean.

Start with `links.py`, which decides who may connect. `connection.py` is one connection, `dialer.py` opens connections,
and `listener.py` accepts them. The HTTP API uses the listener too. `duplicates.py` keeps a copy of a member out.

| files | job |
|---|---|
| `interfaces.py` | What the user of `PeerLinks` passes in and gets back. |
| `hello.py` | The first message on a connection. |
| `sockets.py`, `dial_turns.py` | Opens sockets, and bounds the handshakes that begin at once. |
| `counters.py`, `stalls.py`, `own_address.py` | Counts connection events, and recognizes faults of the network. |
| `tls.py`, `chains.py`, `revocations.py` | Whether a peer's certificate is accepted. |
| `open_chains.py`, `redials.py` | What happens to open connections when certificates change. |
| `pem.py`, `key_modes.py`, `loading.py`, `standard_context.py` | From PEM files to a TLS context. |
| `certs.py`, `signatures.py` | Creates certificates and signatures. |
"""
