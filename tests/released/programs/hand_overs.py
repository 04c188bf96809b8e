"""Makes the cluster store `take`, `replace`, `end` and `keep`, for sessions whose ids begin with its input."""

import json
import sys

from raftstore import Binding, BlockingWorkerHost, OutcomeUnknown

BINDING = Binding("t1", "udp", "198.51.100.7:51820")

prefix = json.load(sys.stdin)
taken, replaced, ended, kept = session_ids = [prefix + fate for fate in ("taken", "replaced", "ended", "kept")]
with (
    BlockingWorkerHost("run/vpn-1.sock", on_release=lambda _handle: b"second", release_veto=True) as owner,
    BlockingWorkerHost("run/vpn-2.sock") as other,
):
    handles = [owner.login(session_id, binding=BINDING, value=b"first") for session_id in session_ids]
    other.reconnect(other.get(taken), binding=BINDING, token=b"ticket")
    other.login(replaced, binding=BINDING, value=b"first")
    other.end(ended, reason="UNPAID")
    try:
        other.reconnect(other.get(kept), binding=BINDING, counter=1, if_unchanged=True)
    except OutcomeUnknown as unknown:  # The last value is new, so the owner keeps the session.
        print(json.dumps(unknown.reason))
