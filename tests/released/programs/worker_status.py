"""Serves a session as a worker, and prints what the command on its input says meanwhile."""

import json
import os
import subprocess
import sys

from raftstore import Binding, BlockingWorkerHost

with BlockingWorkerHost("run/vpn-1.sock") as host:
    handle = host.login("alice", binding=Binding("t1", "udp", "198.51.100.7:51820"))
    ended = subprocess.run(json.load(sys.stdin), capture_output=True, text=True)
    found = {"pid": os.getpid(), "is_live": handle.is_live, "exit": ended.returncode}
    print(json.dumps(found | json.loads(ended.stdout)))
