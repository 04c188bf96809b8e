"""The core of a node: everything that it decides, without sockets, threads and files.

`Core` in `core.py` puts the parts together, and its step says in which order they work. An operation of a caller meets
them in this order:

1. `proposals.py`: whether the arguments are allowed, whether the node takes the operation, and how long the caller
   waits for its answer.
2. `peer_exchange.py`: how a follower sends it to the leader, and how reads ask the leader for an index.
3. `leader.py`: how the leader joins the operations of all nodes into entries of the log.
4. `replica.py`: what an entry means for this process once the cluster has committed it.
5. `lease.py`: which sessions this node may act for, and until when.

`agreement.py` finds nodes whose state is wrong. `membership.py` changes the members and the shared settings.
`leadership.py` decides when a leader hands over. The tests and the simulator run the same code as a real node.
"""
