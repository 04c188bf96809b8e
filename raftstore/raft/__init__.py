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
"""
