"""Run as `other_user.py USER SOCKET`, this becomes that user, and prints as JSON what it can do at the socket."""

import asyncio
import json
import os
import pwd
import sys

from raftstore import Binding, RaftstoreError, WorkerHost


async def log_in(path):
    host = WorkerHost(path)
    try:
        await host.start(wait_ms=0)
    except RaftstoreError as refusal:
        if "Permission denied" in str(refusal):
            await host.stop()
            return {"refusal": str(refusal)}
    await host.start()
    handle = await host.login("alice", binding=Binding("t", "udp", "198.51.100.7:1"), timeout_ms=30_000)
    print(json.dumps({"is_live": bool(handle)}), flush=True)
    os._exit(0)  # like a crash, which the node logs


user = pwd.getpwnam(sys.argv[1])
os.setgroups([])
os.setgid(user.pw_gid)
os.setuid(user.pw_uid)  # only now, because this user may be unable to read the modules
print(json.dumps(asyncio.run(log_in(sys.argv[2]))))
