"""How sessions move between nodes. Each procedure of several steps has its own file.

| a session moves because | on the node that loses it | on the node that gets it |
|---|---|---|
| a caller says so | `migration.py` | |
| its node is drained | `drain.py`, `notices.py`, `bulk_moves.py` | |
| its client has arrived elsewhere | `hand_over.py` | a call (`../calls/`) |
| its node is lost | | `takeover.py`, which waits as `outages.py` says |

`successors.py` chooses the nodes that receive sessions. `sticky_drain.py` drains a node whose sessions cannot move.
"""
