"""The connections between the nodes of a cluster.

`PeerLinks` keeps one connection to each other node, and sends and receives messages over it. Both sides prove with
certificates who they are. This package does not know what the messages mean.

A reader may begin with `links.py`, which decides who may connect. `connection.py` is one connection, `dialer.py` opens
connections, and `listener.py` accepts them. The HTTP API uses the listener too.
"""
