"""A QUIC echo server (aioquic) whose sessions outlive its nodes. A TLS session ticket is the reconnect.

| file | job |
|---|---|
| `server.py` | One node. **All the raftstore code is here.** |
| `tickets.py` | Session tickets that every node can open. |
| `client.py` | aioquic's stock client. It is unaware of raftstore, and only keeps its tickets. |

It needs `pip install 'aioquic==1.10.*'`, a `public_address` for each node in `cluster.conf`, and three files in DIR:

    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout DIR/quic.key -out DIR/quic.crt \\
        -subj /CN=localhost -addext subjectAltName=DNS:localhost -addext basicConstraints=CA:FALSE
    (umask 077; openssl rand -out DIR/ticket.key 32)

    python -m examples.quic_echo.server DIR/cluster.conf vpn-1 DIR
    python -m examples.quic_echo.client DIR/quic.crt 127.0.0.1:4500 127.0.0.1:4501 127.0.0.1:4502

Clients are anonymous, so each full handshake gets a session of its own. A real server authenticates its client before
it calls `login`, and names the session after what that client must hold exclusively, such as its inner address.
"""
