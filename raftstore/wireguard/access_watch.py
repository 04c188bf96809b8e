"""Passes the access lists of all clients from the shared table to the data path, ahead of any takeover."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Any

from raftstore.config import WireguardTable
from raftstore.errors import Unavailable
from raftstore.node.gateway_api import Node
from raftstore.system.programs import CommandError, NotReadyYet
from raftstore.wireguard.clients.client_file import dns_servers
from raftstore.wireguard.clients.file_settings import FILE_SETTINGS, for_files
from raftstore.wireguard.kernel.client_setup import access_of
from raftstore.wireguard.kernel.data_path import KernelPath
from raftstore.wireguard.kernel.device import Peer
from raftstore.wireguard.kernel.restrictions import AccessPlan
from raftstore.wireguard.kernel.state import Address

ACCESS = "the access lists of its clients"  # its name in the log


class AccessWatch:
    """Call the methods from the event loop. `do` and `table` are as for `EntryGuard`."""

    def __init__(
        self,
        node: Node,
        settings: WireguardTable,
        path: KernelPath,
        do: Callable[..., Awaitable[Any]],
        table: Callable[[], Mapping[str, bytes] | None],
    ) -> None:
        self._node = node
        self._settings = settings
        self._path = path
        self._do = do
        self._table = table
        self._lock = asyncio.Lock()
        self._stored: dict[str, bytes] = {}  # the settings for client files
        self._planned: tuple[object, ...] = ()  # the inputs of the plan
        self._plan = AccessPlan({})
        self._read: dict[bytes, dict[str, tuple[str, ...]]] = {}  # by entry, so that each is parsed once
        self.adopted: list[Peer] = []  # restricted or not, until `restrict_adopted` has dealt with them

    async def follow(self) -> None:
        """Load the lists if they have changed. Otherwise this is nearly free."""
        async with self._lock:
            table = self._table()
            if table is None:
                return
            with contextlib.suppress(Unavailable):  # A node that is not running has only its cluster.conf.
                value = self._node.table().entries.get(FILE_SETTINGS)
                self._stored = {} if value is None else {FILE_SETTINGS: value}
            inputs = (table, self._stored)
            plan = self._plan if inputs == self._planned else await asyncio.to_thread(self._make_plan, *inputs)
            if not self._planned or plan is not self._plan or self._path.restrictions.is_due:
                try:
                    await self._do(self._path.follow_access, plan)
                except NotReadyYet:  # The gateway reports that.
                    return
            self._plan = plan
            self._planned = inputs

    async def restrict_adopted(self) -> None:
        """Return once the peers that were found in the device have their lists, or are gone."""
        restrictions = self._path.restrictions
        if restrictions.awaits_adoption or any(peer.allow for peer in self.adopted):
            await self.follow()
            await self._do(restrictions.adopt, list(self.adopted))
        self.adopted.clear()

    def _make_plan(self, table: Mapping[str, bytes], stored: Mapping[str, bytes]) -> AccessPlan:
        """Return the current plan itself if nothing in it changes."""
        known = self._read
        self._read = {entry: known[entry] if entry in known else access_of(entry) for entry in table.values()}
        lists = {prefix: allow for each in self._read.values() for prefix, allow in each.items()}
        plan = AccessPlan(lists, tuple(dict.fromkeys(self._dns_servers(stored))))
        return self._plan if plan == self._plan else plan

    def _dns_servers(self, stored: Mapping[str, bytes]) -> Iterator[Address]:
        """Include those of cluster.conf, because clients may have got their files before the settings were stored."""
        texts = self._settings.dns
        with contextlib.suppress(CommandError):  # The commands that write client files report it.
            texts += for_files(self._settings, stored).dns
        return (server.network_address for server in dns_servers(texts))
