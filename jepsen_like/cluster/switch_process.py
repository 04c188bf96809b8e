"""Starts the packet switch as a process in its own network namespace, and sends it commands."""

import asyncio
import contextlib
import json
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from jepsen_like.cluster.namespaces import in_namespace, mac
from jepsen_like.cluster.proxy import Shape
from raftstore.system.programs import CommandError
from raftstore.testing.child import ChildProcess, python_environment
from raftstore.testing.waiting import until

START_WAIT_S = 10.0
ANSWER_WAIT_S = 5.0


class SwitchProcess:
    """The process of the packet switch. `ports` says which of its devices leads to which node."""

    def __init__(self, ports: Mapping[str, str], namespace: int, directory: Path, seed: int) -> None:
        self._control = directory / "switch.sock"
        self._log = directory / "switch.log"
        stations = {node: mac(int(port[1:])) for node, port in ports.items()}
        given = {"ports": dict(ports), "stations": stations, "control": str(self._control), "seed": f"{seed}:switch"}
        command = [sys.executable, "-m", "jepsen_like.cluster.switch", json.dumps(given)]
        self._child = ChildProcess([*in_namespace(namespace), *command], log=self._log, env=python_environment())
        self._reader: asyncio.StreamReader | None = None
        self._writer: asyncio.StreamWriter | None = None
        self._turn = asyncio.Lock()  # Concurrent faults may send commands.
        self.counts: dict[str, int] = {}

    async def start(self) -> None:
        self._reader, self._writer = await until(
            self._connect, "the packet switch listens", within_s=START_WAIT_S, forgiven=(OSError,), error=TimeoutError
        )

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        if not self._child.is_running:
            raise CommandError(f"the packet switch exited: {self._log.read_text(errors='replace')[-500:]}")
        return await asyncio.open_unix_connection(str(self._control))

    async def cut(self, pairs: Iterable[tuple[str, str]]) -> None:
        await self._order({"cuts": [list(pair) for pair in pairs]})

    async def shape(self, shape: Shape) -> None:
        await self._order({"shape": shape._asdict()})

    async def _order(self, order: dict[str, Any]) -> None:
        assert self._reader is not None and self._writer is not None
        async with self._turn, asyncio.timeout(ANSWER_WAIT_S):
            self._writer.write(json.dumps(order).encode() + b"\n")
            line = await self._reader.readline()
        if not line:
            raise CommandError("the packet switch has exited")
        self.counts = json.loads(line)

    async def close(self) -> None:
        if self._writer is not None:
            self._writer.close()
            with contextlib.suppress(OSError):
                await self._writer.wait_closed()
        self._child.kill()
