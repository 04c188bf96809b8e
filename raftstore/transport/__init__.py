"""The connections between the nodes of a cluster.

`PeerLinks` keeps one connection to each other node, and sends and receives messages over it. Both sides authenticate
with certificates. This package does not know what the messages mean.

Start with `links.py`, which decides who may connect. `connection.py` is one connection, `dialer.py` opens connections,
and `listener.py` accepts them. The HTTP API uses the listener too. `duplicates.py` keeps a copy of a member out.
"""
