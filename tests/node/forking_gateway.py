"""A gateway that embeds vpn-1 and forks. `test_fork.py` runs it as a program: DIRECTORY KIND LOOP PORT...

It prints one line of JSON, which says what the child and the parent saw. Then both live until they are killed.
"""

import asyncio
import json
import os
import signal
import sys
import time
import warnings
from pathlib import Path
from typing import Any

from raftstore.config import ClusterConfig
from raftstore.errors import Unavailable
from raftstore.node import node as node_module
from raftstore.node.blocking import BlockingNode
from raftstore.types import Binding

PATIENCE_S = 30
BINDING = Binding("t", "udp", "192.0.2.1:1")


def config_in(directory: Path, ports: list[int]) -> ClusterConfig:
    """A cluster with a node on each port, which keeps its first leader even if the machine is very busy."""
    nodes = [{"id": f"vpn-{number}", "peer": f"127.0.0.1:{port}"} for number, port in enumerate(ports, 1)]
    storage = {"disk_free_min_bytes": 0, "wal_segment_bytes": 4 << 20}
    timing = {"election_timeout_min_ms": 3_000, "election_timeout_max_ms": 6_000, "lease_ttl_ms": 12_000}
    data = {"cluster": "f", "storage": storage, "timing": timing, "node": nodes}
    return ClusterConfig.from_dict(data, base_dir=directory)


class Embedder:
    """Calls the methods of a `Node` and of a `BlockingNode` in the same way."""

    def __init__(self, config: ClusterConfig, kind: str) -> None:
        self.loop = asyncio.new_event_loop()
        self.node: Any = (BlockingNode if kind == "BlockingNode" else node_module.Node)(config, "vpn-1", insecure=True)

    def call(self, method: str, *arguments: Any, **options: Any) -> Any:
        called = getattr(self.node, method)(*arguments, **options)
        return self.loop.run_until_complete(called) if asyncio.iscoroutine(called) else called


def seen_by_child(embedder: Embedder) -> dict[str, Any]:
    """What the child sees right after the fork, and the results of calls that must not hang."""
    owned = embedder.node.owns("s")
    embedder.loop = asyncio.new_event_loop()
    refused = []
    for method, arguments in (("get", ("s",)), ("create", ("t",)), ("status", ())):
        try:
            embedder.call(method, *arguments)
        except Unavailable as refusal:
            refused.append(str(refusal))
    embedder.call("stop")
    return {"child": os.getpid(), "child owns": owned, "refused": refused}


def main() -> None:
    directory, kind, loop, *ports = sys.argv[1:]
    if loop == "asyncio":
        node_module.new_event_loop = asyncio.new_event_loop  # type: ignore[attr-defined]
    embedder = Embedder(config_in(Path(directory), list(map(int, ports))), kind)
    embedder.call("start", wait_ms=None)
    embedder.call("bootstrap")
    embedder.call("wait_ready", PATIENCE_S * 1_000)
    session = embedder.call("create", "s", binding=BINDING)
    results, report = os.pipe()
    warnings.simplefilter("ignore", DeprecationWarning)  # Newer Pythons warn if a process with threads forks.
    if os.fork() == 0:
        signal.alarm(PATIENCE_S)  # If a call hangs, this signal kills the child.
        os.write(report, json.dumps(seen_by_child(embedder)).encode())
        signal.alarm(0)
        time.sleep(120)
        os._exit(0)
    os.close(report)
    seen = json.loads(os.read(results, 10_000))
    renewed = embedder.call("renew", "s", expected_version=session.state_version)
    seen |= {"parent owns": embedder.node.owns("s"), "version": renewed.state_version}
    print(json.dumps(seen), flush=True)
    time.sleep(120)


if __name__ == "__main__":
    main()
