"""Real nodes that run a hook script, with a gate that needs no kernel."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any, cast

from raftstore import Binding, Node, local_cluster
from raftstore.gate import Gate
from raftstore.hook.gateway import Hook
from raftstore.hook.places import GatedPlace
from tests.support.data_path import TIMING, FakeGate

PHONE = Binding("t1", "udp", "198.51.100.7:1194")
LAPTOP = Binding("t2", "udp", "203.0.113.9:1194")
SCRIPT = """#!/bin/sh
read -r session
printf '%s\\n' "begin $1 $session" >> "$0.calls"
while [ -e "$0.$1-waits" ]; do sleep 0.01; done
[ ! -e "$0.$1-fails" ] || exit 3
printf '%s\\n' "end $1 $session" >> "$0.calls"
"""
LISTING_SCRIPT = f"""{SCRIPT}# raftstore-hook-words: list
[ "$1" != list ] || cat "$0.list" 2>/dev/null || echo end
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
        return [f"{what} {session.get('session_id', '')}".strip() for what, session in self._notes(step)]

    def inputs(self, word: str) -> list[dict[str, Any]]:
        """Return the sessions that the successful calls with this word have got."""
        return [session for what, session in self._notes("end") if what == word]

    def _notes(self, step: str) -> list[tuple[str, dict[str, Any]]]:
        notes = Path(f"{self.script}.calls")
        lines = [line.split(" ", 2) for line in notes.read_text().splitlines()] if notes.exists() else []
        return [(what, json.loads(text or "{}")) for noted, what, text in lines if noted == step]

    def lists(self, *lines: str, last: str = "end") -> None:
        """Set what `LISTING_SCRIPT` prints."""
        draft = Path(f"{self.script}.draft")
        draft.write_text("".join(f"{line}\n" for line in (*lines, last)))
        draft.rename(f"{self.script}.list")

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
async def gateways(
    directory: Path, size: int = 3, *, script: str = SCRIPT, scripts: dict[str, str] | None = None, **settings: Any
) -> AsyncIterator[list[Vpn]]:
    async with local_cluster(size, **{"timing": TIMING, **settings}) as nodes:
        found = [Vpn(node, directory, script=(scripts or {}).get(name, script)) for name, node in nodes.items()]
        await asyncio.gather(*(vpn.hook.start() for vpn in found))
        yield found
        for vpn in found:
            await vpn.hook.stop()
