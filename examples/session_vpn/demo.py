"""Runs three nodes as processes on this machine, and breaks the one that serves a client."""

import asyncio
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from raftstore.local import (
    CONFIG_NAME,
    ChildProcess,
    LocalProcesses,
    NodeFailed,
    default_ids,
    free_ports,
    loopback_nodes,
    python_environment,
)

from .client import Client
from .keys import NODES_FILE, read_user, write_keys

LEASE_MS = 1_500
PACKET_EVERY_S = 0.01
ECHOES = 20  # After each step the client must get this many packets back under new keys.
STEP_WAIT_S = 60.0


class LocalVpn(LocalProcesses):
    """Three nodes of the VPN on loopback, and the user alice. `settings` are keys of cluster.conf."""

    def __init__(self, **settings: Any) -> None:
        tables = loopback_nodes(default_ids(3))
        for table, port in zip(tables.values(), free_ports(len(tables)), strict=True):
            table["public_address"] = f"127.0.0.1:{port}"
        super().__init__(tables, timing={"lease_ttl_ms": LEASE_MS}, **settings)
        write_keys(self.directory, ["alice"])
        self.alice = read_user(self.directory / "alice.user")
        self.node_at = {table["public_address"]: node_id for node_id, table in tables.items()}

    def start(self, *node_ids: str, config: Path | None = None, env: Mapping[str, str] | None = None) -> None:
        for node_id in node_ids:
            files = [str(config or self.directory / CONFIG_NAME), node_id, str(self.directory / NODES_FILE)]
            self.processes[node_id] = ChildProcess(
                [sys.executable, "-m", __package__, "node", *files],
                log=self.directory / f"{node_id}.log",
                env={**python_environment(), **(env or {})},
            )


class Demo:
    """A client that sends continuously, and records when its packets come back."""

    def __init__(self, vpn: LocalVpn) -> None:
        self.client = Client(vpn.alice, list(vpn.node_at), self._echoed)
        self._vpn = vpn
        self._echoes = 0
        self._echo_s = time.monotonic()
        self._silence_s = 0.0

    @property
    def owner(self) -> str:
        return self._vpn.node_at[self.client.node]

    def _echoed(self, packet: bytes) -> None:
        self._echoes += 1
        self._silence_s = max(self._silence_s, time.monotonic() - self._echo_s)
        self._echo_s = time.monotonic()

    async def watch(self, what: str) -> None:
        """Send packets until they come back over a new binding, and print what the client has noticed."""
        previous = self.client.channel
        self._echo_s, self._silence_s, self._echoes = time.monotonic(), 0.0, 0
        deadline_s = time.monotonic() + STEP_WAIT_S
        while self._echoes < ECHOES:
            if self.client.end or time.monotonic() > deadline_s:
                raise NodeFailed(f"{what}, and no node serves her: {self.client.end or 'the machine may be too busy'}")
            self.client.send(b"hello")
            await asyncio.sleep(PACKET_EVERY_S)
            if self.client.channel is previous:
                self._echoes = 0
        assert self.client.channel is not None
        epoch = self.client.channel.bound.epoch
        print(f"{what + '.':36} {self.owner} serves her in epoch {epoch}, after {self._silence_s * 1_000:,.0f} ms.")


async def show() -> None:
    print("Three nodes start. This is a teaching example, and its protocol has not been reviewed.")
    async with LocalVpn(takeover="auto") as vpn:
        demo = Demo(vpn)
        session = asyncio.create_task(demo.client.run())
        await demo.watch("alice logs in")

        await demo.client.roam()
        await demo.watch("She gets a new address")

        drained = demo.owner
        vpn.processes[drained].terminate()
        await demo.watch(f"{drained} is drained by SIGTERM")
        await asyncio.to_thread(vpn.processes[drained].wait, STEP_WAIT_S)
        vpn.start(drained)
        await vpn.wait_ready(drained)

        frozen = demo.owner
        vpn.freeze(frozen)
        await demo.watch(f"{frozen} is frozen by SIGSTOP")
        vpn.thaw(frozen)
        await vpn.wait_ready(frozen)

        killed = demo.owner
        vpn.kill(killed)
        await demo.watch(f"{killed} is killed by SIGKILL")

        print("She has logged in once, and still has her session.")
        session.cancel()
