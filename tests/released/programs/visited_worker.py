"""A worker without options at the node that its argument names. It answers each JSON line of its input with one.

A session's value is a count. A visit saves the next count, and keeps the one after that for `on_release`.
"""

import json
import sys

from raftstore import Binding, BlockingWorkerHost, RaftstoreError

BINDING = Binding("t1", "udp", "198.51.100.7:51820")


class Worker:
    def __init__(self, node_id):
        self._handles = {}  # the newest one of each session
        self._counts = {}
        self._host = BlockingWorkerHost(f"run/{node_id}.sock", on_release=self._last_value, release_veto=False)

    def _last_value(self, handle):
        return self._counts.pop(handle, None)

    def login(self, session_id, ttl_ms):
        return self._serve(self._host.login(session_id, binding=BINDING, value=b"0", ttl_ms=ttl_ms))

    def reconnect(self, session_id, counter):
        previous = self._handles.get(session_id)
        handle = self._host.reconnect(self._host.get(session_id), binding=BINDING, counter=counter)
        return self._serve(handle) | {"previous_reason": None if previous is None else previous.reason}

    def reason(self, session_id):
        return {"reason": self._handles[session_id].reason}

    def _serve(self, handle):
        count = int(handle.value)
        self._handles[handle.session_id] = handle
        self._counts[handle] = b"%d" % (count + 2)
        began = {"count": count, "expires_at_ms": handle.session.expires_at_ms}
        try:
            handle.save(b"%d" % (count + 1))
        except RaftstoreError:
            return began | {"is_saved": False}
        return began | {"is_saved": True}


worker = Worker(sys.argv[1])
for line in sys.stdin:
    command, *arguments = json.loads(line)
    try:
        answer = getattr(worker, command)(*arguments)
    except RaftstoreError as problem:
        answer = {"refusal": str(problem.reason)}
    print(json.dumps(answer), flush=True)
