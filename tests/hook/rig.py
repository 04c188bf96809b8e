"""Real nodes that run a hook script, with a gate that needs no kernel."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any, cast

from raftstore import Binding, Node, local_cluster
from raftstore.gate import Gate
from raftstore.hook import GatedPlace, Hook
from tests.support.data_path import TIMING, FakeGate

PHONE = Binding("t1", "udp", "198.51.100.7:1194")
SCRIPT = """#!/bin/sh
read -r session
echo "begin $1 $session" >> "$0.calls"
while [ -e "$0.$1-waits" ]; do sleep 0.01; done
[ ! -e "$0.$1-fails" ] || exit 3
echo "end $1 $session" >> "$0.calls"
"""


class TestGate(FakeGate):
    """A gate that needs no kernel."""

    __test__ = False

    def __init__(self) -> None:
        super().__init__()
        self.places: list[tuple[Any, ...]] = []

    def attach_tunnel(self, device: str) -> None:
        self.places.append((device,))
        self.attached = True

    def attach_port(self, device: str, port: int, protocol: str) -> None:
        self.places.append((device, port, protocol))
        self.attached = True


class Vpn:
    """A node with its hook and its script."""

    def __init__(self, node: Node, directory: Path, *, has_gate: bool = True, script: str = SCRIPT) -> None:
        self.node, self.wall = node, TestGate()
        self.script = directory / node.node_id
        self.script.write_text(script)
        self.script.chmod(0o755)
        places = [GatedPlace("tun0"), GatedPlace("eth0", 1194)] if has_gate else []
        self.hook = Hook(node, str(self.script), places, cast(Callable[[str], Gate], lambda name: self.wall))

    def calls(self, step: str = "end") -> list[str]:
        """Return the calls that have started or succeeded, such as "release alice"."""
        notes = Path(f"{self.script}.calls")
        lines = [line.split(" ", 2) for line in notes.read_text().splitlines()] if notes.exists() else []
        return [
            f"{what} {json.loads(text)['session_id'] if text else ''}".strip() for s, what, text in lines if s == step
        ]

    @contextlib.contextmanager
    def when(self, what: str) -> Any:
        """Make the script wait or fail, as in "release-waits"."""
        sign = Path(f"{self.script}.{what}")
        sign.touch()
        try:
            yield
        finally:
            sign.unlink()


@contextlib.asynccontextmanager
async def gateways(directory: Path, size: int = 3, **settings: Any) -> AsyncIterator[list[Vpn]]:
    async with local_cluster(size, **{"timing": TIMING, **settings}) as nodes:
        found = [Vpn(node, directory) for node in nodes.values()]
        await asyncio.gather(*(vpn.hook.start() for vpn in found))
        yield found
        for vpn in found:
            await vpn.hook.stop()
