"""A process that embeds a node forks. The child must not act as a second owner, and must not disturb any node."""

import asyncio
import contextlib
import errno
import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from raftstore.core.lease import Owned
from raftstore.local import LocalNode
from raftstore.testing.files import free_ports
from raftstore.testing.waiting import until
from tests.node.forking_gateway import config_in

pytestmark = pytest.mark.real_clock

GATEWAY = Path(__file__).parent / "forking_gateway.py"
PATIENCE_S = 60


@pytest.mark.parametrize("loop", ["uvloop", "asyncio"])
@pytest.mark.parametrize("kind", ["Node", "BlockingNode"])
def test_a_forked_child_owns_nothing_and_holds_nothing(tmp_path: Path, kind: str, loop: str) -> None:
    """When the parent dies, its links close and its data directory is unlocked, although the child is still running."""
    ports = free_ports(3)
    config = config_in(tmp_path, ports)
    command = [sys.executable, str(GATEWAY), str(tmp_path), kind, loop, *map(str, ports)]

    async def main() -> None:
        peer, other = (LocalNode(config, node_id, insecure=True) for node_id in ("vpn-2", "vpn-3"))
        async with contextlib.AsyncExitStack() as running:
            await asyncio.gather(*(running.enter_async_context(node) for node in (peer, other)))
            seen = json.loads(await asyncio.to_thread(gateway.stdout.readline))
            try:
                assert seen["child owns"] is False
                assert len(seen["refused"]) == 3 and all("forked" in refusal for refusal in seen["refused"])
                assert seen["parent owns"] is True and seen["version"] == 2
                links = peer._runtime.links
                assert "vpn-1" in links.connected()
                before = links.counters.copy()
                gateway.kill()
                await until(lambda: "vpn-1" not in links.connected(), within_s=PATIENCE_S)
                await asyncio.to_thread(gateway.wait)  # A dying process closes its links before its other files.
                assert links.counters["PEER_CLOSED"] == before["PEER_CLOSED"] + 1 and not links.counters["IDLE_PEER"]
                again = LocalNode(config, "vpn-1", insecure=True, api=False)
                await again.start(wait_ms=None)  # The data directory is free.
                await again.stop()
                with socket.socket(socket.AF_UNIX) as client, pytest.raises(OSError) as refused:
                    client.connect(str(config.node("vpn-1").api.path))
                assert refused.value.errno == errno.ECONNREFUSED
                os.kill(seen["child"], 0)  # The child is still running.
            finally:
                os.kill(seen["child"], signal.SIGKILL)

    gateway: Any = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    try:
        asyncio.run(main())
    finally:
        gateway.kill()
        gateway.wait()
        gateway.stdout.close()


def test_what_is_forgotten_after_a_fork_never_comes_back() -> None:
    """The child owns nothing, even if work that had begun before the fork continues there."""

    class Clock:
        def now_ns(self) -> int:
            return 1_000

        def wall_ms(self) -> int:
            return 0

    owned = Owned(Clock())

    def bind() -> None:
        owned.extend_lease(1 << 60)
        owned.keep_until(1 << 60)
        owned.grant("s", 1, 1 << 60)

    bind()
    assert owned.owns("s")
    owned.forget_after_fork()
    assert not owned.owns("s") and owned.held() == []
    bind()
    assert not owned.owns("s")
