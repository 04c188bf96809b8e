"""The Raft protocol: the nodes agree on one log, from which no crash can remove an acknowledged entry.

The node is one object, `HardenedSyncObj` in `node.py`. It consists of layers, and each is a class in its own file.
Read them in this order:

1. `pysyncobj_adapter.py`: what is left of PySyncObj, under readable names.
2. `election.py`: who may become leader, and when.
3. `replication.py`: how entries reach the followers, and when one is committed.
4. `reads.py`: how a leader serves linearizable reads.
5. `snapshots.py`: how a node that is far behind gets the whole state.
6. `node.py`: the inputs, and the step that calls all the others.

`journal.py` is the in-memory log in front of the disk. `messages.py` lists the messages, and holds each of them back
until the disk has what it promises.

Nothing here uses sockets, files or threads, so tests and the simulator run the same code as a real node. All of it runs
on the node's event loop, except for methods whose docstrings allow other threads.

A leader that is stopping, or whose disk hangs or is nearly full, transfers leadership. While a leader sends a snapshot,
it keeps the entries that follow, up to 32 MiB or the size of a snapshot, whichever is more, so that a slow transfer can
complete.

A dead leader is replaced after the election timeout and two rounds of messages. If a connection is broken in one
direction, the leader may stay while that follower refuses with `NO_QUORUM`.

These differences from etcd cost only time:

- A candidate that a majority has refused waits for its timeout.
- Finding where two logs differ takes one round trip for each term, where etcd needs one in all.
- A leadership transfer cannot be called off, and requesting it again restarts its timeout.

This package relies on two guarantees from the layers below it. Once a peer has reconnected, the transport delivers
nothing from its previous connection. And a data directory never forgets anything, so `raftstore/storage` refuses one
with a missing part.
"""
