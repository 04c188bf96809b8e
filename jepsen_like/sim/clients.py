"""Clients of real gateways, and the operators who add, rename, move and remove them. There are no other callers.

At the end of a run, one gateway must serve each client that is in the table, and nobody may serve others. This also
holds for a client that one of the gateways can never serve. In a mode that fetches, it must be the gateway that the
client's packets reach. If the operators have left no client, a last one is added. They may have changed each one before
its time had come, and then the run would have shown nothing.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from random import Random
from typing import Any

from jepsen_like.sim.kernel import address_of
from jepsen_like.sim.load import SimLoad
from jepsen_like.sim.modes import ModeWatch
from jepsen_like.sim.process import Process
from jepsen_like.sim.tunnels import clients_in
from jepsen_like.sim.virtual_time import MS
from jepsen_like.sim.world import World
from raftstore.errors import RaftstoreError
from raftstore.gateway import Gateway
from raftstore.types import Table

SHARE = 0.3  # how many operators there are for each moment at which one may act
CLIENTS_MAX = 5
NAMES = [f"{Gateway.prefix}c{i}" for i in range(12)]
ADDRESSES = [f"10.0.0.{i}".encode() for i in range(8)]
TALK_EVERY_MS = 300
AGAIN_S = 0.1  # the pause before a change of the table is tried again
HOME = "198.51.100.1:4500"


class Clients(SimLoad):
    """All clients of a run and their operators. In a mode that fetches, `mode` lets the clients talk."""

    def __init__(self, world: World, mode: ModeWatch | None) -> None:
        super().__init__(world)
        self.mode = mode
        self._rng = Random(f"clients:{world.plan.seed}")
        never = Random(f"never:{world.plan.seed}")
        world.kernels.never = never.choice(world.node_ids), ADDRESSES[0]  # There often is a client with this address.
        world.kernels.without_gate = never.choice((*world.node_ids, *[""] * len(world.node_ids)))  # in every other run
        if world.plan.has_ailments:
            world.kernels.without_gate = ""
        self._entries = 0
        self._places = dict.fromkeys(ADDRESSES, HOME)
        if mode is None:
            world.later(TALK_EVERY_MS * MS, self._talk)

    def do(self, *_call: Any, **_more: Any) -> None:
        """Gateways alone ask for operations on sessions."""

    def act(self, salt: int) -> None:
        """One operator may do something."""
        rng = Random(salt)
        process = self.any_node(rng)
        if process is not None and rng.random() < SHARE:
            self.begun += 1
            process.loop.run(process.loop.create_task, self._operate(process, rng))

    async def _operate(self, process: Process, rng: Random) -> None:
        node = process.node.asked_by("operator")
        with suppress(RaftstoreError):
            table = await node.read_table()
            clients = {name: entry for name, entry in table.entries.items() if name in NAMES}
            kinds = ("move", "move", "terminate", "rename", "swap", "remove", "add")
            kind = rng.choice(kinds) if clients else "add"
            new, old = rng.choice(NAMES), rng.choice(sorted(clients) or NAMES)
            session_id = old.removeprefix(Gateway.prefix)
            if kind == "add" and len(clients) < CLIENTS_MAX:
                taken = set(map(address_of, clients.values()))
                free = next(address for address in ADDRESSES if address not in taken)
                await node.change_table(table.version, {new: self._entry(free)})
            elif kind == "rename":  # The former session ends, and another one gets the client's address.
                await node.change_table(table.version, {old: None, new: self._entry(address_of(clients[old]))})
            elif kind == "swap":  # Two clients exchange their addresses and keep their sessions.
                other = rng.choice(sorted(clients))
                changes = {old: self._entry(address_of(clients[other])), other: self._entry(address_of(clients[old]))}
                await node.change_table(table.version, changes)
            elif kind == "remove":
                await node.change_table(table.version, {old: None})
            elif kind in ("move", "terminate"):
                version = (await node.get(session_id)).state_version
                if kind == "move":
                    await node.migrate(session_id, expected_version=version, to=rng.choice(self.world.node_ids))
                else:
                    await node.terminate(session_id, expected_version=version, operator=True)

    def keep_one_client(self, process: Process) -> None:
        """Let that node add a client whenever there is none, from now on."""
        process.loop.run(process.loop.create_task, self._keep_one_client(process))

    async def _keep_one_client(self, process: Process) -> None:
        node = process.node.asked_by("operator")
        while True:
            with suppress(RaftstoreError):
                table = node.table()
                if not clients_in(table):
                    await node.change_table(table.version, {NAMES[0]: self._entry(ADDRESSES[-1])})
            await asyncio.sleep(AGAIN_S)

    def _entry(self, address: bytes) -> bytes:
        self._entries += 1
        return b"%b %d" % (address, self._entries)

    def _talk(self) -> None:
        """Each client sends a packet, some from a new place. A kernel hears it if it knows the client."""
        for address in ADDRESSES:
            if self._rng.random() < 0.05:
                self._places[address] = f"198.51.100.{self._rng.randrange(250)}:4500"
        for kernel in self.world.kernels.all:
            if kernel.passes and not self.world.kernels.are_clients_away:
                for session_id, entry in kernel.peers.items():
                    kernel.hear(session_id, self._places.get(address_of(entry), HOME))
        if not self.world.is_over:
            self.world.later(TALK_EVERY_MS * MS, self._talk)

    def unserved(self, table: Table) -> list[str]:
        """What is wrong with the clients, if this is the table."""
        wanted = clients_in(table)
        if not wanted:
            return ["no client could be added"]
        served = dict.fromkeys(
            (s, address) for kernel in self.world.kernels.all if kernel.passes for s, address in kernel.peers.items()
        )
        wrong = [f"{s} ({address.decode()}) is served by mistake" for s, address in served if wanted.get(s) != address]
        wrong += [f"nobody serves {s}" for s, address in wanted.items() if (s, address) not in served]
        return wrong if self.mode is None else wrong + self.mode.tunnels.unserved(table)
