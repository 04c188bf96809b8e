"""Keeps a client's entry from harming the cluster, the machine or another client.

The guard rejects a client that covers a node or a router, and removes it from the data path if the node or router
appears later. This needs no quorum, because such a client may be the reason that there is none. The reconciler then
tries to serve the client again, which gets the rejection into the status.

The guard also keeps the kernel in sync with the clients that are not served here (`kernel/absent_clients.py`), and
with what clients may reach (`kernel/destinations.py`).

If a check cannot run, no client is stopped. The guard uses its last known state, and warns.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from ipaddress import ip_network
from itertools import islice
from typing import Any

from raftstore.config import WireguardTable
from raftstore.config.tables import FLOATING
from raftstore.errors import Unavailable
from raftstore.gateway.installed import CARRY_MAX_S
from raftstore.members import ClusterMap
from raftstore.node.gateway_api import Node
from raftstore.system.programs import CommandError, NotReadyYet
from raftstore.wireguard.clients.entry import printable
from raftstore.wireguard.clients.hosts import NamedHosts
from raftstore.wireguard.clients.reach import REACH_KEYS
from raftstore.wireguard.kernel.absent_clients import AbsencePlan, plan_absences
from raftstore.wireguard.kernel.changes import ROUTING, CheckSchedule, KernelChanges
from raftstore.wireguard.kernel.client_setup import Prefixes, prefixes_of
from raftstore.wireguard.kernel.data_path import KernelPath
from raftstore.wireguard.kernel.destinations import allowed_destinations
from raftstore.wireguard.kernel.device import Batches, Device, Peer
from raftstore.wireguard.kernel.fallback_routes import remove_fallback_routes
from raftstore.wireguard.kernel.notifications import Subject
from raftstore.wireguard.kernel.probe_peer import candidates, one_of_each
from raftstore.wireguard.kernel.silent_neighbours import SilentNeighbours
from raftstore.wireguard.kernel.state import Address, Network
from raftstore.wireguard.kernel.surroundings import Surroundings, Topology

FOLLOW_EVERY_S = 0.25  # A new client is served one lease after its entry appears. All gateways must know it by then.
CLIENTS_SHOWN_MAX = 3  # per kind of warning

log = logging.getLogger("raftstore.gateway")

Table = Mapping[str, bytes]


class EntryGuard:
    """The guard of one gateway. Call the methods from the event loop.

    `do` runs a function in the data path thread. `table` returns the client entries, or None until the node has caught
    up. Until then everything stays as the previous process left it, unless it covers a node or a router. `has_clients`
    returns true if the gateway is known to serve a client, which saves querying the device.
    """

    def __init__(
        self,
        node: Node,
        settings: WireguardTable,
        path: KernelPath,
        do: Callable[..., Awaitable[Any]],
        table: Callable[[], Table | None],
        has_clients: Callable[[], bool],
        changes: KernelChanges,
    ) -> None:
        self._node = node
        self._settings = settings
        self._path = path
        self._do = do
        self._table = table
        self._has_clients = has_clients
        # The routes change when the last client leaves.
        self._reviews = CheckSchedule(changes, (*ROUTING, Subject.TUNNEL))
        self._neighbour_checks = CheckSchedule(changes, [Subject.FAILED_NEIGHBOURS])
        self._names = NamedHosts(settings)
        self._neighbours = SilentNeighbours(settings.inner)
        self._checking = Batches(self._check_all)
        self._refusals: dict[Peer, str] = {}  # from a batch of checks, until `check` takes them
        self._lock = asyncio.Lock()
        self._machine: Topology | None = None
        self._reach: Table = {}  # the entries that say what all clients may reach
        self._judged: tuple[object, ...] = ()  # the inputs that the next four were computed from
        self._clients: dict[str, Prefixes] = {}
        self._surroundings = Surroundings(settings, Topology(), {}, {})
        self._plan: AbsencePlan | None = None
        self._destinations: frozenset[Network] | None = None
        self._restored: tuple[AbsencePlan | None, Device | None] = (None, None)  # which plan was tried on which device
        self._cleared: tuple[Mapping[Address, str], Device] | None = None  # No peer of this device covers these hosts.
        self._checked_s = -math.inf  # when the last clients were checked
        self._stragglers_until_s = -math.inf  # Until then, a client may arrive that was checked against old hosts.
        self._prefixes: dict[bytes, Prefixes] = {}  # by entry, so that each is parsed once
        self._silent: list[str] = []  # the clients of other gateways that cannot be reached from here
        self._failures: dict[str, str] = {}  # by failed action
        # the probe's candidate addresses that no client has
        self._unused: tuple[Table | None, list[Address]] = (None, [])
        self.probe_addresses: tuple[Address, ...] | None = None  # unused addresses, or None while unknown

    @property
    def surroundings(self) -> Surroundings:
        """What the guard currently checks clients against."""
        return self._surroundings

    async def check(self, peer: Peer) -> None:
        """Raise CommandError if this gateway must not serve the client."""
        await self._checking.add(peer)
        if why := self._refusals.pop(peer, None):
            raise CommandError(why)

    async def _check_all(self, peers: list[Peer]) -> None:
        if self._machine is None or any(peer.networks for peer in peers):  # Only sites wait for a reread.
            await self._read_machine()
        await self.follow()
        self._checked_s = time.monotonic()
        self._refusals.update({peer: why for peer in peers if (why := self._surroundings.refusal(peer))})

    async def follow(self) -> None:
        """Reevaluate if the table, the nodes or the machine have changed. Otherwise this is nearly free."""
        named = await self._names.find(self._node.config, self._cluster_map())
        async with self._lock:
            machine = self._machine
            table = self._table()
            reach = self._stored_reach()
            if self._judged != (machine, named, table, reach):
                hosts = self._surroundings.hosts
                await asyncio.to_thread(self._judge, machine, named, table, reach)
                self._judged = (machine, named, table, reach)
                if self._surroundings.hosts != hosts:
                    self._stragglers_until_s = self._checked_s + CARRY_MAX_S
                    self._reviews.repeat()
            await self._limit_destinations()
            if self._plan is not None and self._restored != (self._plan, self._open_device()):
                await self._restore()

    async def _limit_destinations(self) -> None:
        """The restorer retries after a failure, and reports it."""
        limiter = self._path.destinations
        if self._destinations is not limiter.allowed and self._open_device() is not None:
            with contextlib.suppress(CommandError):
                await self._do(limiter.allow, self._destinations)

    async def watch(self) -> None:
        """Run the checks that are due. This is nearly free while nothing changes."""
        if self._failures or self._path.absent.has_failed:
            self._reviews.repeat()
        if self._reviews.is_due():
            await self.review()
        elif self._neighbour_checks.is_due():
            await self._check_neighbours()

    async def review(self) -> None:
        """Reread the machine's state, remove the clients that now cover a host, and restore the rest."""
        with self._reviews.checking():
            await self._read_machine()
            await self.follow()
            if (device := self._open_device()) is None:
                self._reviews.repeat()
                return
            await self._clear(device)
            async with self._lock:
                await self._restore()
        await self._check_neighbours()

    async def _clear(self, device: Device) -> None:
        """Read all peers only when the hosts have changed, because `check` already keeps new clients out."""
        surroundings = self._surroundings
        if self._cleared == (surroundings.hosts, device):
            return
        is_final = time.monotonic() >= self._stragglers_until_s
        with self._trying("check the clients that it serves"):
            await self._do(self._take_out, surroundings)
            self._cleared = (surroundings.hosts, device) if is_final else None
        if not is_final:
            self._reviews.repeat()

    async def _check_neighbours(self) -> None:
        with self._neighbour_checks.checking():
            if self._settings.mode != FLOATING and self._open_device() is not None:
                with self._trying("read its neighbour entries"):
                    self._silent = await self._do(self._silent_clients)
        if self._neighbours.is_asking():
            self._neighbour_checks.repeat()

    def _open_device(self) -> Device | None:
        """Return the device, a new object after each `open`, or None if it is not ready. The gateway reports that."""
        try:
            self._path.check_devices()
        except NotReadyYet:
            return None
        return self._path.device

    def _cluster_map(self) -> ClusterMap | None:
        with contextlib.suppress(Unavailable):  # A node that is not running has only its cluster.conf.
            return self._node.cluster_map()
        return None

    def _stored_reach(self) -> Table:
        """Keep the last values once the node has stopped, because cluster.conf alone may allow more."""
        with contextlib.suppress(Unavailable):
            entries = self._node.table().entries
            self._reach = {key: entries[key] for key in REACH_KEYS if key in entries}
        return self._reach

    async def _read_machine(self) -> None:
        with self._trying("read its routes"):
            machine = await asyncio.to_thread(Topology.read, self._settings.device)
            if machine != self._machine:  # Keeping the same object makes the comparison in `follow` cheap.
                self._machine = machine

    def _judge(self, read: Topology | None, named: Mapping[Address, str], table: Table | None, reach: Table) -> None:
        """Decide which clients' addresses and networks are safe to route.

        If the machine's state has never been read, only the nodes are known, and no route is safe to add.
        """
        machine = read or Topology()
        entries = table or {}
        self._prefixes = {entry: self._prefixes.get(entry) or prefixes_of(entry) for entry in entries.values()}
        self._clients = {name: self._prefixes[entry] for name, entry in entries.items()}
        sites = {a.network_address: c.networks for c in self._clients.values() if c.networks for a in c.addresses}
        # Without the table, any next hop may be a site, unless it leads to a node or to the Internet.
        self._surroundings = Surroundings(self._settings, machine, named, machine.routers if table is None else sites)
        if table is not None:
            allowed = allowed_destinations(self._settings, reach, self._clients.values(), self._surroundings)
            if allowed != self._destinations:  # Keeping the same object makes the comparison in `follow` cheap.
                self._destinations = allowed
        if read is not None and table is not None:
            self._plan = plan_absences(self._settings, self._clients, self._surroundings)
            self.probe_addresses = one_of_each(self._free_for_probes(read, table))

    def _free_for_probes(self, machine: Topology, table: Table) -> Iterator[Address]:
        if self._unused[0] is not table:
            used = {prefix for client in self._clients.values() for prefix in (*client.addresses, *client.networks)}
            self._unused = table, [each for each in candidates(self._settings) if ip_network(each) not in used]
        of_lans = {lan.network_address for lan in machine.lans}  # Older kernels treat it as a broadcast address.
        for address in self._unused[1]:
            is_taken = address in self._surroundings.hosts or str(address) in self._settings.tunnel_addresses
            if not is_taken and address not in of_lans and (address.version == 4 or machine.has_ipv6):
                yield address

    async def _restore(self) -> None:
        device = self._open_device()
        self._restored = (self._plan, device)
        if device is not None:
            with self._trying("route the packets for clients that it does not serve"):
                await self._do(self._restore_absent, self._plan, self._surroundings)

    @contextlib.contextmanager
    def _trying(self, what: str) -> Iterator[None]:
        try:
            yield
        except CommandError as problem:
            self._failures[what] = str(problem)
        else:
            self._failures.pop(what, None)

    # --- in the data path thread --------------------------------------------------------------------------------------
    def _take_out(self, surroundings: Surroundings) -> None:
        self._path.check_devices()
        harmful = [peer for peer in self._path.peers().values() if surroundings.covers_a_host(peer)]
        for peer in harmful:
            log.warning("%s is removing the peer %s: %s", self._node.node_id, peer.key, surroundings.refusal(peer))
        if harmful:
            self._path.remove_peers(harmful)

    def _restore_absent(self, plan: AbsencePlan | None, surroundings: Surroundings) -> None:
        self._path.check_devices()
        if plan is None:
            remove_fallback_routes([self._settings.device], covering=surroundings.hosts)
        else:
            self._path.absent.restore(plan, is_idle=lambda: not self._has_clients() and not self._path.peers())

    def _silent_clients(self) -> list[str]:
        self._path.check_devices()
        failed = {ip_network(address): address for address in self._neighbours.failed()}
        clients = self._clients if failed else {}
        names = {failed[each]: name for name, client in clients.items() for each in client.addresses if each in failed}
        served = {address for peer in self._path.peers().values() for address in peer.addresses} if names else set()
        return [names[address] for address in self._neighbours.confirm(names.keys() - served)]

    # --- status -------------------------------------------------------------------------------------------------------
    def routers(self) -> dict[str, list[str]]:
        """Return the machine's routers with the destinations of their routes. `wireguard add` avoids these."""
        return {str(router): list(map(str, to)) for router, to in self._surroundings.machine.routers.items()}

    def warnings(self) -> list[str]:
        """Report failed checks, and why clients of different gateways cannot reach each other."""
        failures = [f"the gateway cannot {what}: {why}" for what, why in self._failures.items()]
        if self._plan is None or self._settings.mode == FLOATING:
            return failures
        return [*failures, *self._missing_between_gateways(self._plan)]

    def _missing_between_gateways(self, plan: AbsencePlan) -> Iterator[str]:
        inner = self._settings.inner
        remedy = 'put the gateways on a common LAN, such as the VXLAN described in "Which network do you have?"'
        for version in sorted(plan.without_lan):
            why = f"{inner} has no {'ARP' if version == 4 else 'NDP'}"
            yield f"there is no IPv{version} route to the clients of other gateways, because {why}; {remedy}"
        for network, name in islice(plan.unreachable.items(), CLIENTS_SHOWN_MAX):
            yield (
                f"clients of other gateways cannot reach {network} behind {printable(name)}, because that client has "
                f"no IPv{network.version} address to use as the next hop; add the client again with one"
            )
        for name in list(dict.fromkeys(self._silent))[:CLIENTS_SHOWN_MAX]:
            yield (
                f"packets for the client {printable(name)} are lost, because no gateway answers ARP or NDP for it on "
                f"{inner}; if `raftstore wireguard list` shows its gateway, that gateway is unreachable, so {remedy}"
            )
