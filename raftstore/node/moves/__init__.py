"""How sessions move between nodes. Each procedure of several steps has its own file.

| a session moves because | on the node that loses it | on the node that gets it |
|---|---|---|
| a caller says so | `migration.py` | |
| its node is drained | `drain.py`, `bulk_moves.py` | |
| its client has arrived elsewhere | `hand_over/owner.py` | `attach.py`, on `claim.py` and `hand_over/requester.py` |
| its node is lost | | `takeover.py`, which waits as `outages.py` says |

`successors.py` chooses the nodes that receive sessions, and `node_api.py` declares what procedures need from `Node`.
The login and the reconnect of a host also build on `claim.py`, but are in `raftstore/node/handles/`.
"""
