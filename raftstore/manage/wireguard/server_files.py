"""Imports the peers of a plain WireGuard server into a cluster, and exports them again."""

import asyncio
import time
from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from ipaddress import ip_address, ip_network
from pathlib import Path
from types import MappingProxyType
from typing import IO, NamedTuple

from raftstore.client import Client
from raftstore.config import ClusterConfig, WireguardTable
from raftstore.config.tables import AUTO
from raftstore.errors import ConfigError, InvalidArgument, OutcomeUnknown, Rejected, Unavailable
from raftstore.manage.cluster import Cluster
from raftstore.manage.errors import RefusedError
from raftstore.manage.progress import Progress, reporting, silent
from raftstore.manage.wireguard.batches import batch_bounds
from raftstore.manage.wireguard.clients import CHANGE_ATTEMPTS_MAX, about_expiry, about_full_table, gateways_of
from raftstore.manage.wireguard.hosts import hosts_in_use, statuses_in_reach
from raftstore.manage.wireguard.levels import why_not_narrowing
from raftstore.manage.wireguard.server_key import check_server_key
from raftstore.ownership.gateway_reports import GATEWAYS
from raftstore.ownership.table_room import room_left
from raftstore.protocol.ops import TABLE_ENTRIES_MAX, TableChanges
from raftstore.system.programs import CommandError
from raftstore.system.shell import shell_command
from raftstore.system.wording import counted
from raftstore.types import Reason
from raftstore.wireguard.clients import entry as clients
from raftstore.wireguard.clients.access import is_exclusion
from raftstore.wireguard.clients.batches import Changes, batches
from raftstore.wireguard.clients.entry import CLIENTS, DISABLED, ClientEntry, Network, clients_in
from raftstore.wireguard.clients.expiry import Expiry, expiry_of, storing
from raftstore.wireguard.clients.file_settings import for_files
from raftstore.wireguard.clients.hosts import HostsInUse
from raftstore.wireguard.clients.keys import PresharedKeySeal, new_key, public_key, read_key
from raftstore.wireguard.clients.reach import enforced_networks
from raftstore.wireguard.clients.retired import Retired
from raftstore.wireguard.clients.roster import LABEL_CHARS_MAX, Roster, check_endpoint, in_usual_form
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.lan_interface import auto_keys, lan_interface, with_interface
from raftstore.wireguard.server_files.dates import written_date
from raftstore.wireguard.server_files.exportable import ExportableTable, names_to_resolve
from raftstore.wireguard.server_files.model import Note, Server, ServerPeer
from raftstore.wireguard.server_files.reading import read_server_file
from raftstore.wireguard.server_files.rules import (
    changes_for_packets,
    newly_translated_interfaces,
    refuse_restrictions,
    refuse_wider_networks,
)
from raftstore.wireguard.server_files.sections import RESTRICTED_MARK
from raftstore.wireguard.server_files.writing import wg_quick_file

REPORT_EVERY_CLIENTS = 250
INTERRUPTIONS = (
    Reason.NO_QUORUM,
    Reason.LEASE_LOST,
    Reason.NODE_NOT_LIVE,
    Reason.DEADLINE_PASSED,
    Reason.REQUEST_EXPIRED,
)
INTERRUPTION_PAUSE_S = 0.1


class WireguardPeer(NamedTuple):
    """A peer in the file of a WireGuard server, as `wg` would have it."""

    name: str
    """The name that it gets as a client."""
    label: str | None
    """Its name as written in the file."""
    public_key: str
    """Its public key."""
    allowed_ips: tuple[str, ...]
    """Its addresses and networks, in CIDR form."""
    has_preshared_key: bool
    """Whether it has a preshared key."""
    endpoint: str | None
    """The "host:port" that the server connects to."""
    keepalive: int | None
    """The interval of the server's keepalives, in seconds."""
    disabled: bool
    """Whether it is disabled in the file."""
    allow: tuple[str, ...] = ()
    """Its access list, or none if it is not restricted."""


class WireguardImport(NamedTuple):
    """What became of the peers of a file. Each one is in exactly one of `added`, `present` and `left_out`."""

    peers: tuple[WireguardPeer, ...]
    """All peers, in the order of the file."""
    added: tuple[str, ...]
    """The names of those that became clients. In a dry run, of those that would, judging by the file alone."""
    present: tuple[str, ...]
    """The names of those that were already clients, with the same settings."""
    left_out: dict[str, str]
    """Why a peer cannot be served or clashes with a client, by its name."""
    warnings: tuple[str, ...]
    """What was not imported, and how duplicates were resolved."""
    parts_left_out: Mapping[str, tuple[str, ...]] = MappingProxyType({})
    """Which AllowedIPs, endpoint or keepalive a peer in `added` or `present` lacks and why, by its name."""


def preview_wireguard_import(file: Path | IO[bytes]) -> WireguardImport:
    """Return what `import_wireguard_clients` would do, judging by the file alone. This needs no cluster.

    Raises ConfigError if the file is invalid.
    """
    server = read_server_file(file)
    roster = Roster(tunnel_addresses=[str(address.ip) for address in server.addresses])
    plan = _Planner(roster, server.private_key or new_key(), {}, TABLE_ENTRIES_MAX, None).plan(server)
    return _result(server, plan, added=list(plan.new))


async def import_wireguard_clients(
    cluster: Cluster, file: Path | IO[bytes], *, rules_moved: bool = False, progress: Progress = silent
) -> WireguardImport:
    """Add the peers in a file of wg-quick, systemd-networkd or wg-easy as clients. `file` is a path or a binary file.

    Expiry dates of wg-easy and of `export_wireguard_server` are kept. A peer whose date has passed is added as expired.
    The access lists of an export are kept too.

    Existing clients are never changed, so a second call adds only what an interrupted one missed. A peer whose key has
    been removed or replaced in the cluster is left out. The gateways' key file must be on this machine.

    Nothing is changed if the file is invalid (ConfigError), or if its key or the key file differs from the gateways'
    key (RefusedError). A file that denies packets, or runs a script that may, raises ConfigError too, unless
    `rules_moved` confirms that the gateways have those rules. So does an export whose `networks` are narrower than
    this cluster's.
    """
    server = read_server_file(file)
    if not rules_moved:
        refuse_restrictions(server)
    gateways = gateways_of(cluster)
    private_key = read_key(gateways.key)
    if server.private_key and public_key(server.private_key) != public_key(private_key):
        raise RefusedError(
            f"{server.source} has a different private key than {gateways.key}, so its clients would not accept the "
            "gateways. Nothing was changed. Create the cluster with `raftstore init --from`. To give the "
            "clients the gateways' public key instead, remove the private key from a copy of the file."
        )
    async with cluster.connect() as client:
        statuses = await statuses_in_reach(cluster)
        table = await client.read_table()
        check_server_key(gateways, public_key(private_key), statuses, table)
        if not rules_moved:
            refuse_wider_networks(server, enforced_networks(gateways, table.entries))
        writer = _Writer(client, await hosts_in_use(cluster, gateways, await client.cluster_map(), statuses), progress)
        plan = await writer.write(server, cluster.config, private_key)
    warnings = tuple(_differences(server, gateways, plan))
    return _result(server, plan, writer.added, warnings)


async def export_wireguard_server(cluster: Cluster, *, local: bool = False, progress: Progress = silent) -> str:
    """Return a `wg-quick` configuration that lets a single plain server serve all clients.

    Disabled and expired clients are commented out. A plain server has no expiry dates, so `progress` is notified of
    each upcoming one. The dates are kept in comments, from which an import restores them.

    The file has nftables rules for `networks`, the metadata services and the access lists. Restricted clients are still
    commented out, because `wg setconf` runs no rules. An import restores them as they were.

    A stored value that `wg-quick` would reject is left out, and so is a client that cannot be served at all. Each is
    reported to `progress` and in a comment at the top of the file.

    The result contains the gateways' private key and all preshared keys. Their key file must be on this machine.

    With `local`, the clients come from the data directory of a node on this machine, which needs neither a majority nor
    a running node. That copy may be out of date, so its date is reported to `progress`.
    """
    gateways = gateways_of(cluster)
    private_key = read_key(gateways.key)
    seal = PresharedKeySeal(private_key)
    entries = await asyncio.to_thread(_own_entries, cluster, progress) if local else await _agreed_entries(cluster)
    table = ExportableTable(entries, gateways, private_key)
    peers = [_as_peer(stored, seal) for stored in _as_of_now(table.entries, progress)]
    remarks = [*table.remarks, *_about_restricted(peers), *names_to_resolve(peers)]
    if auto_keys(gateways):
        try:
            gateways = with_interface(gateways, lan_interface(gateways, kernel.links()))
        except ConfigError, CommandError, OSError:  # The export may run on a machine outside the LAN.
            remarks.append(f'Replace "{AUTO}" in the PostUp and PostDown lines with the LAN interface of the server.')
    for remark in remarks:
        progress(remark)
    with suppress(CommandError):  # The endpoint appears only in a comment, which must not prevent moving out.
        gateways = replace(gateways, endpoint=for_files(gateways, entries).endpoint)
    return wg_quick_file(gateways, private_key, sorted(peers, key=lambda peer: peer.name), remarks, entries)


def _about_restricted(peers: Iterable[ServerPeer]) -> Iterator[str]:
    if count := sum(bool(peer.allow) and not peer.is_disabled for peer in peers):
        yield (
            f"This file comments out {counted(count, 'restricted client')}, because `wg setconf` runs no rules. If "
            f'wg-quick starts the server, its rules apply, and you can remove each "{RESTRICTED_MARK} ".'
        )


def _as_of_now(entries: Mapping[str, bytes], progress: Progress) -> Iterator[_Stored]:
    """Apply expiry dates, because a cluster without a majority cannot disable the clients that have expired."""
    for stored in _stored_in(entries):
        expiry = stored.expiry
        if expiry is None or stored.is_disabled:
            yield stored
        elif expiry.at_s <= time.time():
            yield stored._replace(is_disabled=True, expiry=expiry._replace(has_disabled=True))
        else:
            effect = "A plain server ignores that." if stored.entry.allow else "A plain server keeps serving it."
            progress(f"{about_expiry(clients.printable(stored.name), expiry.at_s)} {effect}")
            yield stored


async def _agreed_entries(cluster: Cluster) -> Mapping[str, bytes]:
    try:
        async with cluster.connect() as client:
            return (await client.read_table()).entries
    except Unavailable as refusal:
        refusal.add_note("On a gateway, `raftstore wireguard export --local` works without a majority")
        raise


def _own_entries(cluster: Cluster, progress: Progress) -> Mapping[str, bytes]:
    from raftstore.manage.backup.saving import own_copy  # The other commands need no storage and no Raft.

    node, saved = own_copy(cluster)
    ends = f"{datetime.fromtimestamp(saved.machine.last_wall_ms // 1_000, UTC):%Y-%m-%d at %H:%M:%S} UTC"
    progress(
        f"This is the copy of {node.id}, last updated on {ends}. It may be old: clients added since then are "
        "missing, and those disabled or removed since then have access again."
    )
    return saved.machine.table.entries


class _Stored(NamedTuple):
    """A client as it is, or will be, stored in the table."""

    name: str
    entry: ClientEntry
    is_disabled: bool
    expiry: Expiry | None

    @property
    def place(self) -> str:
        return (DISABLED if self.is_disabled else CLIENTS) + self.name

    def adding(self, entries: Mapping[str, bytes]) -> Changes:
        """Return the changes that add it to this table."""
        return storing(entries, self.name, self.expiry) | {self.place: self.entry.pack()}


@dataclass
class _ImportPlan:
    """What to do with each peer, by its name."""

    new: dict[str, _Stored] = field(default_factory=dict)
    present: list[str] = field(default_factory=list)
    left_out: dict[str, str] = field(default_factory=dict)
    parts_left_out: dict[str, tuple[str, ...]] = field(default_factory=dict)
    guesses: list[Note] = field(default_factory=list)


class _Planner:
    """Sorts the peers of a file by what is to be done with them. A client is identified by its key, not its name."""

    def __init__(
        self, roster: Roster, private_key: str, entries: Mapping[str, bytes], room: int, why_not_excluding: str | None
    ) -> None:
        self._why_not_excluding = why_not_excluding
        self._roster = roster
        self._room = room  # how many more entries fit into the table
        self._why_full = about_full_table(entries)
        self._server_key = public_key(private_key)
        self._seal = PresharedKeySeal(private_key)
        self._retired = Retired(entries)
        self._by_key = {stored.entry.key: stored for stored in _stored_in(entries)}

    def plan(self, server: Server) -> _ImportPlan:
        plan = _ImportPlan()
        allowed = {network for peer in server.peers for network in peer.allowed_ips}
        # If an enabled and a disabled peer have one address, the enabled one gets it.
        for peer in sorted(server.peers, key=lambda peer: peer.is_disabled):
            try:
                self._plan_peer(plan, peer, allowed)
            except InvalidArgument as refusal:
                plan.left_out[peer.name] = f"line {peer.line}: {refusal.problem}"
            except RefusedError as refusal:  # The client with this key is damaged, which is no reason to stop.
                plan.left_out[peer.name] = f"line {peer.line}: {refusal}"
        return plan

    def _plan_peer(self, plan: _ImportPlan, whole: ServerPeer, allowed: Container[Network]) -> None:
        stored = self._by_key.get(whole.public_key)
        client = stored and _as_peer(stored, self._seal)
        peer = self._without_refused_parts(whole, client.allowed_ips if client else ())
        lost = tuple(map(str, sorted(peer.lost_parts)))
        entry = self._entry(peer, allowed)
        if client:
            self._check_is_same(peer, client)
            plan.present.append(peer.name)
        elif self._retired.position(peer.public_key) is not None:
            problem = "its key was removed from the cluster, or replaced"
            remedy = "`raftstore wireguard add` with --public-key and --address lets it in again"
            raise InvalidArgument("peer", f"{problem}; {remedy}")
        elif lost and not (entry.addresses or entry.networks):
            reasons = "; ".join(text.removesuffix(".") for text in lost)
            plan.left_out[peer.name] = f"{reasons}. It has no other address or network"
            return
        else:
            plan.new[peer.name] = self._admit(peer, entry)
            entry = plan.new[peer.name].entry
            for address in (text for text in entry.addresses if ip_network(text) not in peer.allowed_ips):
                plan.guesses.append(Note(peer.line, f"{address} is used as the tunnel address of {peer.name}."))
        if lost:
            plan.parts_left_out[peer.name] = lost

    def _admit(self, peer: ServerPeer, entry: ClientEntry) -> _Stored:
        needed = 1 if peer.expires_at is None else 2
        if needed > self._room:
            raise InvalidArgument("clients", self._why_full)
        if self._why_not_excluding and any(map(is_exclusion, entry.allow)):
            raise InvalidArgument("allow", f"excluding a network {self._why_not_excluding}")
        entry = self._roster.admit(peer.name, entry, disabled=peer.is_disabled)
        self._room -= needed
        expiry = None if peer.expires_at is None else Expiry(entry.key, peer.expires_at, peer.has_expired)
        return _Stored(peer.name, entry, peer.is_disabled, expiry)

    def _without_refused_parts(self, peer: ServerPeer, own: Iterable[Network]) -> ServerPeer:
        """Leave out the AllowedIPs and the endpoint that no client can have. It already has those in `own`.

        Leaving them out can only reduce the peer's access, never widen it. Its keys are never left out.
        """
        refused = self._roster.objections(map(str, peer.allowed_ips))
        for network in own:
            refused.pop(network, None)
        lost = [Note(peer.lines[network], f"AllowedIPs: {why}") for network, why in refused.items()]
        kept = [network for network in peer.allowed_ips if network not in refused]
        endpoint = None
        try:
            endpoint = peer.endpoint and check_endpoint(peer.endpoint, kept)
        except InvalidArgument as refusal:
            lost.append(Note(peer.lines["Endpoint"], f"Endpoint: {refusal.problem}"))
        return replace(peer, allowed_ips=kept, endpoint=endpoint, lost_parts=[*peer.lost_parts, *lost])

    def _entry(self, peer: ServerPeer, allowed: Container[Network]) -> ClientEntry:
        """Return the table entry for an imported peer.

        The peer also gets the address in 10.8.0.2/24, unless that is among the `allowed` IPs of the file's peers.
        """
        if peer.problem:
            raise InvalidArgument("peer", peer.problem)
        addresses, networks = self._roster.split(map(str, peer.allowed_ips))
        written = (ip for ip in peer.written_addresses if ip_network(ip) not in allowed and self._roster.is_free(ip))
        return ClientEntry(
            key=peer.public_key,
            addresses=(*addresses, *map(str, written)),
            server_key=self._server_key,
            label=peer.label and peer.label[:LABEL_CHARS_MAX],
            sealed_key=peer.preshared_key and self._seal.seal(peer.preshared_key, peer.public_key),
            networks=networks,
            endpoint=peer.endpoint,
            keepalive=peer.keepalive,
            allow=peer.allow,
        )

    def _check_is_same(self, peer: ServerPeer, client: ServerPeer) -> None:
        written = set(map(ip_network, peer.written_addresses))
        is_same = {
            "AllowedIPs": set(client.allowed_ips) - written == set(peer.allowed_ips) - written,
            "PresharedKey": client.preshared_key == peer.preshared_key,
            "Endpoint": client.endpoint == peer.endpoint,
            "PersistentKeepalive": client.keepalive == peer.keepalive,
            "its access list": peer.allow in ((), client.allow),
        }
        if different := " and ".join(name for name, same in is_same.items() if not same):
            problem = f"the client {client.name} has this key, but differs in {different}"
            raise InvalidArgument(
                "peer", f"{problem}; `{shell_command('raftstore wireguard set', client.name)}` changes that"
            )
        if client.is_disabled == peer.is_disabled and peer.expires_at and peer.expires_at != client.expires_at:
            raise InvalidArgument("peer", _about_other_date(client.name, peer.expires_at))
        if client.is_disabled != peer.is_disabled:
            state, command = ("disabled", "enable") if client.is_disabled else ("enabled", "disable")
            problem = f"the client {client.name} is {state} in the cluster, and was not changed"
            remedy = shell_command(f"raftstore wireguard {command}", client.name)
            raise InvalidArgument("peer", f"{problem}; `{remedy}` changes that")


def _about_other_date(name: str, at_s: int) -> str:
    """Return the remark for a client whose expiry date differs in the cluster."""
    problem = f"the client {name} does not have this expiry date in the cluster, and was not changed"
    if at_s <= time.time():
        return problem
    remedy = shell_command("raftstore wireguard set", name, options=f"--expires {written_date(at_s)}")
    return f"{problem}; `{remedy}` changes that"


class _Writer:
    """Adds the new clients of a plan in many operations, and replans only if the table no longer matches the plan.

    Each operation expects the version that the previous one produced, or that of a table which matches the plan. So
    none is applied to a table that the plan did not expect, and no two clients get the same address.
    """

    def __init__(self, client: Client, hosts: HostsInUse, progress: Progress) -> None:
        self._client = client
        self._hosts = hosts
        self._progress = progress
        self._plan: _ImportPlan | None = None
        self._expected: dict[str, bytes] = {}  # the table of the plan, with what has been written since
        self._total = 0
        self.added: list[str] = []

    async def write(self, server: Server, config: ClusterConfig, private_key: str) -> _ImportPlan:
        """Return the final plan, once it has been carried out."""
        try:
            async with reporting(self._progress, self._progress_line):
                return await self._write_all(server, config, private_key)
        except Unavailable as refusal:
            if self.added:
                refusal.add_note("The clients added so far are kept")
            raise
        finally:
            if len(self.added) < self._total:
                self._progress(f"{await self._progress_line()} To add the rest, import the same file again.")

    async def _write_all(self, server: Server, config: ClusterConfig, private_key: str) -> _ImportPlan:
        """Retry after a concurrent change. Once clients have been added, also wait out an election."""
        attempts = 0  # consecutive attempts that added no client
        while True:
            before = len(self.added)
            try:
                return await self._plan_and_write(server, config, private_key)
            except (OutcomeUnknown, Rejected, Unavailable) as problem:
                attempts = attempts + 1 if len(self.added) == before else 0
                is_overtaken = problem.reason is Reason.VERSION_MISMATCH
                may_pass = is_overtaken or (bool(self.added) and problem.reason in INTERRUPTIONS)
                if not may_pass or attempts == CHANGE_ATTEMPTS_MAX:
                    raise
                await asyncio.sleep(0 if is_overtaken else INTERRUPTION_PAUSE_S)

    async def _plan_and_write(self, server: Server, config: ClusterConfig, private_key: str) -> _ImportPlan:
        table = await self._client.read_table()
        cluster_map = await self._client.cluster_map()
        if self._plan is None or not self._fits_plan(table.entries):
            roster = Roster(table.entries, config, self._hosts)
            room = room_left(table.entries)
            plan = _Planner(roster, private_key, table.entries, room, why_not_narrowing(cluster_map)).plan(server)
            self._plan = plan
            self._expected = dict(table.entries)
            self._total = len(self.added) + len(plan.new)
        await self._write(self._plan, table.version, batch_bounds(config, cluster_map))
        return self._plan

    def _fits_plan(self, entries: Mapping[str, bytes]) -> bool:
        """Ignore the gateways' reports. They do not affect clients, and change most often during an import."""
        if entries.keys() != self._expected.keys():  # A new report takes room, too.
            return False
        return all(value == self._expected[place] or place.startswith(GATEWAYS) for place, value in entries.items())

    async def _write(self, plan: _ImportPlan, version: int, bounds: TableChanges) -> None:
        unwritten = [
            (name, new.adding(self._expected)) for name, new in plan.new.items() if new.place not in self._expected
        ]
        for names, changes in batches(unwritten, bounds):
            version = await self._client.change_table(version, changes)
            for place, value in changes.items():
                if value is None:
                    del self._expected[place]
                else:
                    self._expected[place] = value
            self.added += names
            if len(self.added) % REPORT_EVERY_CLIENTS < len(names) < len(self.added):
                self._progress(await self._progress_line())

    async def _progress_line(self) -> str:
        return f"{len(self.added)} of {self._total} clients were added." if self._total else "Reading the clients."


def _stored_in(entries: Mapping[str, bytes]) -> Iterator[_Stored]:
    for prefix in (CLIENTS, DISABLED):
        for name, entry in clients_in(entries, prefix).items():
            yield _Stored(name, entry, prefix == DISABLED, expiry_of(entries, name))


def _as_peer(stored: _Stored, seal: PresharedKeySeal) -> ServerPeer:
    """Check each value again, because other programs may write into the table, and `wg-quick` runs lines as root."""
    if not stored.entry.is_well_typed:
        raise clients.unreadable(stored.name)
    try:
        entry = in_usual_form(stored.entry)
        preshared_key = entry.sealed_key and seal.open(entry.sealed_key, entry.key)
    except (CommandError, InvalidArgument) as problem:
        raise RefusedError(f"the client {clients.printable(stored.name)}: {problem}") from None
    return ServerPeer(
        public_key=entry.key,
        name=stored.name,
        label=entry.label,
        allowed_ips=[ip_network(text) for text in (*entry.addresses, *entry.networks)],
        preshared_key=preshared_key,
        endpoint=entry.endpoint,
        keepalive=entry.keepalive,
        allow=entry.allow,
        is_disabled=stored.is_disabled,
        expires_at=None if stored.expiry is None else stored.expiry.at_s,
        has_expired=stored.expiry is not None and stored.expiry.has_disabled,
    )


def _differences(server: Server, gateways: WireguardTable, plan: _ImportPlan) -> Iterator[str]:
    """Yield what the clients of this server will miss at these gateways."""
    if server.private_key is None:
        yield f"the file has no private key. Make sure that {gateways.key} is the key that its clients expect."
    if server.port and server.port != gateways.port and not gateways.endpoint.endswith(f":{server.port}"):
        yield f"its clients send to port {server.port}, but wireguard.port is {gateways.port}."
    own = {ip_address(text) for text in (*gateways.tunnel_addresses, gateways.address) if text}
    for address in (each.ip for each in server.addresses if not each.is_link_local and each.ip not in own):
        yield f"the server's address {address} is not in wireguard.tunnel_addresses, so it will not answer."
    if server.has_nat and not gateways.masquerade:
        yield "the server uses NAT, but wireguard.masquerade is false. Inside hosts need a route to the clients."
    if gateways.masquerade:
        yield from map(str, newly_translated_interfaces(server, (gateways.outer, gateways.inner)))
    if outside := [new.name for new in plan.new.values() if not new.entry.addresses]:
        yield f"{', '.join(outside)}: no address is in wireguard.clients, so the inner network needs a route for it."


def _result(server: Server, plan: _ImportPlan, added: list[str], warnings: tuple[str, ...] = ()) -> WireguardImport:
    cut = [
        f"line {peer.line}: only the first {LABEL_CHARS_MAX} characters of this peer's label are kept."
        for peer in server.peers
        if len(peer.label or "") > LABEL_CHARS_MAX
    ]
    remarks = (*server.notes, *changes_for_packets(server), *plan.guesses, *cut, *warnings)
    were_added = set(added)
    return WireguardImport(
        peers=tuple(map(_described, server.peers)),
        added=tuple(added),
        present=tuple(name for name in plan.present if name not in were_added),
        left_out=plan.left_out,
        warnings=tuple(f"{server.source}: {text}" for text in remarks),
        parts_left_out=plan.parts_left_out,
    )


def _described(peer: ServerPeer) -> WireguardPeer:
    return WireguardPeer(
        name=peer.name,
        label=peer.label,
        public_key=peer.public_key,
        allowed_ips=tuple(map(str, peer.allowed_ips)),
        has_preshared_key=peer.preshared_key is not None,
        endpoint=peer.endpoint,
        keepalive=peer.keepalive,
        disabled=peer.is_disabled,
        allow=peer.allow,
    )
