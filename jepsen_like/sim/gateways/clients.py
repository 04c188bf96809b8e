"""Clients of real gateways, and the operators who add, rename, move and remove them. There are no other callers.

At the end of a run, exactly one gateway must serve each client in the table, and no other client may be served. This
includes a client that one of the gateways can never serve. In a fetching mode, it must be the gateway that the client's
packets reach. If the operators have removed every client, a final one is added: they may have changed each client
before it was due to be served, and then the run would have tested nothing.
"""

import asyncio
from contextlib import suppress
from random import Random
from typing import Any

from jepsen_like.sim.callers.load import SimLoad
from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.gateways.modes import ModeWatch
from jepsen_like.sim.gateways.tunnels import clients_in
from jepsen_like.sim.machine.kernel import address_of
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.errors import RaftstoreError
from raftstore.gateway import Gateway
from raftstore.types import Table

SHARE = 0.3  # probability that an operator acts at a given opportunity
CLIENTS_MAX = 5
NAMES = [f"{Gateway.prefix}c{i}" for i in range(12)]
ADDRESSES = [f"10.0.0.{i}".encode() for i in range(8)]
TALK_EVERY_MS = 300
AGAIN_S = 0.1  # delay before a table change is retried
HOME = "198.51.100.1:4500"


class Clients(SimLoad):
    """All clients of a run, and their operators. In a fetching mode, `mode` generates the client traffic."""

    def __init__(self, world: World, mode: ModeWatch | None) -> None:
        super().__init__(world)
        self.mode = mode
        self._rng = Random(f"clients:{world.plan.seed}")
        never = Random(f"never:{world.plan.seed}")
        world.kernels.never = never.choice(world.node_ids), ADDRESSES[0]  # This address is often in use.
        world.kernels.without_gate = never.choice((*world.node_ids, *[""] * len(world.node_ids)))  # in half of the runs
        if world.plan.has_ailments:
            world.kernels.without_gate = ""
        self._entries = 0
        self._places = dict.fromkeys(ADDRESSES, HOME)
        if mode is None:
            world.later(TALK_EVERY_MS * MS, self._talk)

    def do(self, *_call: Any, **_more: Any) -> None:
        """Do nothing: only gateways request operations on sessions."""

    def act(self, salt: int) -> None:
        """Give one operator a chance to act."""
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
            elif kind == "rename":  # The old session ends, and a new one gets the client's address.
                await node.change_table(table.version, {old: None, new: self._entry(address_of(clients[old]))})
            elif kind == "swap":  # Two clients swap addresses and keep their sessions.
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
        """From now on, have this node add a client whenever there is none."""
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
        """Send a packet from each client, some from a new endpoint. Only kernels that have that peer accept it."""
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
        """Describe the clients that are served incorrectly according to this table."""
        wanted = clients_in(table)
        if not wanted:
            return ["no client could be added"]
        served = dict.fromkeys(
            (s, address) for kernel in self.world.kernels.all if kernel.passes for s, address in kernel.peers.items()
        )
        wrong = [f"{s} ({address.decode()}) is served by mistake" for s, address in served if wanted.get(s) != address]
        wrong += [f"no gateway serves {s}" for s, address in wanted.items() if (s, address) not in served]
        return wrong if self.mode is None else wrong + self.mode.tunnels.unserved(table)
