"""The core of a node: all of its decisions, without sockets, threads or files.

`Core` in `core.py` wires the parts together, and its step defines the order in which they run. A caller's operation
passes through them in this order:

1. `proposals.py`: whether the arguments are valid, whether the node accepts the operation, and how long the caller
   waits for its answer.
2. `peer_exchange.py`: how a follower forwards it to the leader, and how reads ask the leader for an index.
3. `leader.py`: how the leader batches the operations of all nodes into log entries.
4. `replica.py`: what an entry means for this process once the cluster has committed it.
5. `lease.py`: which sessions this node may act for, and until when.

`agreement.py` detects nodes whose state has diverged. `membership.py` changes the members and the shared settings.
`leadership.py` decides when a leader hands over. The tests and the simulator run the same code as a real node.
"""
