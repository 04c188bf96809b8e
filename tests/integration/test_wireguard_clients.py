"""Operators add, move and remove WireGuard clients of a real cluster. The nodes themselves are not gateways here."""

import asyncio
import json
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import pytest

from raftstore.client import Client
from raftstore.manage.wireguard.clients import change_table
from raftstore.testing.processes import LocalProcesses
from raftstore.types import SessionState
from raftstore.wireguard.clients.entry import CLIENTS, ClientEntry, clients_in
from raftstore.wireguard.clients.keys import new_key
from raftstore.wireguard.clients.roster import free_addresses
from tests.integration.real_waiting import WAIT_S, created
from tests.support import prepared

pytestmark = pytest.mark.real_clock

OPERATORS = 9
GATEWAYS = '\n[wireguard]\naddress = "198.51.100.10"\nclients = ["10.0.0.128/25", "fd00::8:0/112"]\n'


class Operators:
    """Run commands with a configuration that describes gateways."""

    def __init__(self, cluster: LocalProcesses) -> None:
        self._path = cluster.directory / "gateways.conf"
        self._path.write_text((cluster.directory / "cluster.conf").read_text() + GATEWAYS)
        (cluster.directory / "server.key").write_text(new_key())

    async def type(self, *arguments: str) -> Any:
        """Run `raftstore wireguard ARGUMENTS`, and return its result."""
        command = ["wireguard", *arguments, "-o", "json", "-c", str(self._path)]
        done = await asyncio.to_thread(prepared.run, command, WAIT_S)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)


@asynccontextmanager
async def started() -> AsyncIterator[tuple[LocalProcesses, Operators]]:
    async with LocalProcesses(3, timing={"lease_ttl_ms": 1_500}) as cluster:
        yield cluster, Operators(cluster)


async def test_operators_at_all_nodes_assign_different_addresses() -> None:
    """All read the same table, see the same free addresses, and ask different nodes at the same moment."""

    async def add(client: Client, name: str) -> None:
        def edit(entries: Mapping[str, bytes]) -> dict[str, bytes | None]:
            taken = [address for entry in clients_in(entries).values() for address in entry.addresses]
            return {CLIENTS + name: ClientEntry(new_key(), free_addresses(["10.0.0.128/25"], taken), new_key()).pack()}

        await change_table(client, edit)

    async with started() as (cluster, operators):
        nodes = list(cluster.clients.values())
        await asyncio.gather(*(add(nodes[i % 3], f"c{i}") for i in range(OPERATORS)))
        await operators.type("add", "alice")
        found = clients_in((await nodes[0].read_table()).entries)
        assert sorted(entry.addresses[0] for entry in found.values()) == [
            f"10.0.0.{129 + i}" for i in range(OPERATORS + 1)
        ]


async def test_a_client_is_moved_and_removed() -> None:
    """Its gateway hangs when it is removed, so another node ends the session."""
    async with started() as (cluster, operators):
        addresses = (await operators.type("add", "alice"))["addresses"]
        leader = await cluster.leader()  # Resume it, so that the cluster can continue.
        first, last = (node_id for node_id in cluster.node_ids if node_id != leader)
        await created(cluster.clients[first], "alice")
        assert (await operators.type("move", "alice", "--to", last))["session"]["owner"] == last
        [shown] = (await operators.type("list"))["clients"]
        assert (shown["gateway"], shown["epoch"], shown["addresses"]) == (last, 2, addresses)
        cluster.freeze(last)
        assert await operators.type("remove", "alice", "--timeout", "20") == {"removed": "alice"}
        assert (await cluster.clients[leader].get("alice")).state is SessionState.TERMINATED
        assert list((await cluster.clients[leader].read_table()).entries) == ["wireguard-gone/0"]
