"""The core of a node: all of its decisions, without sockets, threads or files.

`Core` in `core.py` wires the parts together, and its step defines the order in which they run. A caller's operation
passes through them in this order:

1. `proposals.py`: whether the arguments are valid, whether the node accepts the operation, and how long the caller
   waits for its answer.
2. `peer_exchange.py`: how a follower forwards it to the leader, and how reads ask the leader for an index.
3. `leader.py`: how the leader batches the operations of all nodes into log entries.
4. `replica.py`: what an entry means for this process once the cluster has committed it.
5. `lease.py`: which sessions this node may act for, and until when.

`renewals.py` says how often a node renews its lease, and `short_lease.py` has the one that is granted in memory.
`agreement.py` detects nodes whose state has diverged, and `forgotten.py` a leader that lacks committed entries.
`membership.py` changes the members and the shared settings, and `answer_times.py` rejects timeouts that are too short.
`levels.py` raises the protocol level, and `leadership.py` decides when a leader transfers leadership. `timers.py` wakes
the core. `hand_over_messages.py` has only the messages of `node/moves/hand_over.py`.

The tests and the simulator run the same code as a real node.

docs/internals/architecture.md follows a `reattach` through ten steps. This table gives the code of each.
All paths are under raftstore/.

| step | start at | which uses |
|---|---|---|
| 1 check | `SessionOps.reattach` in `session_ops.py`, `Node._do` | `Requests.make`, `protocol/ops.py` |
| 2 refuse or accept | `Admission.submit` in `node/requests/admission.py`, on the node's thread | `Core.submit` |
| 3 group | `PeerExchange.forward` | `Proposals.take` |
| 4 one entry | `LeaderDuties.propose` | `ownership/batches.py` |
| 5 send | `_flush_appends` in `raft/replication.py` | `raft/messages.py`, `transport/links.py` |
| 6 write | `HardenedJournal.submit` in `raft/journal.py` | `node/disk/persistence.py`, `storage/writer.py`, `wal.py` |
| 7 commit, 8 notify | `_advance_commit` and `_feed` in `raft/replication.py` | |
| 9 apply | `Replica.apply` | `ownership/machine.py`, `ownership/transitions.py` |
| 10 answer | `Replica._settle` | `Owned.grant` |

A request reaches the node's thread through `system/bridge.py`, and its answer returns the same way.
"""
