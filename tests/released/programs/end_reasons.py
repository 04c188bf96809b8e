"""Ends handles at one node by calls at another, and prints what `on_release` has seen. It reads the two nodes' ids."""

import json
import sys

from raftstore import Binding, BlockingWorkerHost

BINDING = Binding("t1", "udp", "198.51.100.7:51820")

owner_id, caller_id = json.load(sys.stdin)
heard = {}


def on_release(handle):
    move = getattr(handle, "move", None)
    heard[handle.session_id.split("/")[1]] = [handle.reason, move and move.node_id, getattr(handle, "is_final", None)]
    return b"last"


with (
    BlockingWorkerHost(f"run/{owner_id}.sock", on_release=on_release, release_veto=True) as owner,
    BlockingWorkerHost(f"run/{caller_id}.sock") as caller,
):
    roam, login, end = [owner.login(f"{owner_id}/{name}", binding=BINDING) for name in ("roam", "login", "end")]
    assert caller.reconnect(caller.get(roam.session_id), binding=BINDING, counter=1).value == b"last"
    assert caller.login(login.session_id, binding=BINDING).value is None
    assert caller.end(end.session_id, reason="UNPAID")
print(json.dumps(heard))
