"""Changes a client of WireGuard gateways in one step.

The gateways treat a changed entry as if the client had been removed and added again. Its gateway releases it, and no
gateway serves it until every lease under which the old entry could be served has expired
(`raftstore/gateway/client_table.py`). So an address can safely be reassigned to another client immediately. A changed
label and an expiry date are stored next to the entry, and interrupt nothing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from raftstore.config import Address, WireguardTable
from raftstore.config.typed_values import read_list, refuse_empty
from raftstore.errors import InvalidArgument
from raftstore.manage.cluster import Cluster
from raftstore.manage.errors import RefusedError
from raftstore.manage.progress import Progress, silent
from raftstore.manage.wireguard.clients import (
    about_expiry,
    change_table,
    check_expiry,
    gateways_of,
    given_preshared_key,
    stored_preshared_key,
    unknown_client,
)
from raftstore.manage.wireguard.hosts import hosts_in_use, statuses_in_reach
from raftstore.manage.wireguard.server_key import check_server_key
from raftstore.system.reprs import repr_without
from raftstore.system.shell import shell_command
from raftstore.wireguard.clients import keys
from raftstore.wireguard.clients.client_file import client_file
from raftstore.wireguard.clients.entry import CLIENTS, DISABLED, LABELS, ClientEntry, all_clients_in, pack_label
from raftstore.wireguard.clients.expiry import Expiry, expiry_of, storing
from raftstore.wireguard.clients.file_settings import for_files
from raftstore.wireguard.clients.roster import ClashError, Roster, check_endpoint, check_level, in_usual_form
from raftstore.wireguard.resolver import addresses_of


class ChangedWireguardClient(NamedTuple):
    """A client after `set_wireguard_client`."""

    client: str
    """Its name."""
    addresses: tuple[str, ...]
    """Its addresses in the tunnel."""
    public_key: str
    """Its public key."""
    configuration: str | None
    """Its WireGuard configuration, with the private key if that is new. None if only the label or date changed."""

    def __repr__(self) -> str:
        return repr_without(self, "configuration")


async def set_wireguard_client(
    cluster: Cluster,
    name: str,
    *,
    label: str | None = None,
    addresses: Sequence[str] | None = None,
    networks: Sequence[str] | None = None,
    endpoint: str | None = None,
    keepalive: int | None = None,
    public_key: str | None = None,
    new_key: bool = False,
    preshared_key: str | bool | None = None,
    expires_at: int | None = None,
    progress: Progress = silent,
) -> ChangedWireguardClient:
    """Change a client, with the checks of `add_wireguard_client`. A disabled client stays disabled.

    Arguments that are None are left unchanged. An empty value clears a setting, and so do 0 and `preshared_key=False`.
    `new_key` generates a key pair, and `preshared_key=True` a preshared key. A new key pair keeps the preshared key.

    A client that is disabled only because it has expired is enabled by a new `expires_at`.

    A new label or date does not interrupt the tunnel. Any other change does, for up to one logged lease, and needs the
    gateways' key file if the client has a preshared key.
    """
    gateways = gateways_of(cluster)
    refuse_empty(public_key=public_key)
    if public_key and new_key:
        raise InvalidArgument("public_key", "give either this or `new_key`")
    private_key = keys.new_key() if new_key else None
    key = keys.public_key(private_key) if private_key else public_key and keys.pasted_key(public_key, "public")
    secret = None if preshared_key is None else given_preshared_key(preshared_key)
    for_gateways = {
        "addresses": None if addresses is None else read_list("addresses", addresses, may_be_empty=True),
        "networks": None if networks is None else read_list("networks", networks, may_be_empty=True),
        "endpoint": endpoint and check_endpoint(endpoint),
        "keepalive": keepalive,
    }
    given: dict[str, Any] = {field: value for field, value in for_gateways.items() if value is not None}
    given |= {"key": key} if key else {}
    keeps_file = not given and preshared_key is None
    given |= {} if label is None else {"label": label}
    all_clients: dict[str, ClientEntry] = {}

    def edit(entries: Mapping[str, bytes]) -> dict[str, bytes | None]:
        nonlocal all_clients, secret
        all_clients = all_clients_in(entries)
        if name not in all_clients:
            raise unknown_client(name)
        previous = all_clients[name]
        entry = in_usual_form(previous._replace(**given))
        if preshared_key is None and not keeps_file:
            secret = stored_preshared_key(gateways, name, previous)
        if preshared_key is not None or entry.key != previous.key:
            entry = entry._replace(sealed_key=_sealed(gateways, secret, entry))
        all_clients[name] = entry
        expiry = expiry_of(entries, name)
        is_revived = expires_at is not None and expiry is not None and expiry.has_disabled
        dated = storing(entries, name, _changed_expiry(expiry, entry, expires_at))
        if entry._replace(label=previous.label) == previous and not is_revived:
            return dated | ({} if entry == previous else {LABELS + name: pack_label(entry)})
        place = (CLIENTS if CLIENTS + name in entries or is_revived else DISABLED) + name
        if place == CLIENTS + name:
            check_level(applied, name, entry)
        own = (CLIENTS + name, DISABLED + name, LABELS + name)
        others = {each: value for each, value in entries.items() if each not in own}
        _admit(Roster(others, cluster.config, hosts), name, entry)
        return dated | {each: None for each in own if each in entries} | {place: entry.pack()}

    async with cluster.connect() as client:
        applied = await client.cluster_map()
        check_expiry(applied, expires_at)
        statuses = await statuses_in_reach(cluster)
        table = await client.read_table()
        if secret is not None:
            server_key = keys.public_key(keys.read_key(gateways.key))
            check_server_key(gateways, server_key, statuses, table)
        hosts = await hosts_in_use(cluster, gateways, applied, statuses)
        in_file = gateways if keeps_file else for_files(gateways, table.entries)
        endpoints = [] if keeps_file else await addresses_of(Address.parse(in_file.public_endpoint))
        written = await change_table(client, edit)
    if expires_at is not None:
        progress(about_expiry(name, expires_at))
    if DISABLED + name in written:
        enable = shell_command("raftstore wireguard enable", name)
        progress(f"{name} is still disabled. To let it connect, run: {enable}")
    if CLIENTS + name in written:
        settings = {} if applied is None else dict(applied.settings)
        lease_ms = settings.get("timing.lease_ttl_ms", cluster.config.timing.lease_ttl_ms)
        progress(f"The gateways serve {name} again within {int(lease_ms) / 1_000:g} s.")
    entry = all_clients.pop(name)
    if keeps_file:
        return ChangedWireguardClient(name, entry.addresses, entry.key, None)
    text = client_file(in_file, entry, all_clients.values(), endpoints, private_key=private_key, preshared_key=secret)
    return ChangedWireguardClient(name, entry.addresses, entry.key, text)


def _changed_expiry(previous: Expiry | None, entry: ClientEntry, expires_at: int | None) -> Expiry | None:
    """An expiry refers to its client's key, so it must be updated when the key changes."""
    if expires_at is None:
        return previous and previous._replace(key=entry.key)
    return Expiry(entry.key, expires_at) if expires_at else None


def _admit(others: Roster, name: str, entry: ClientEntry) -> None:
    try:
        others.check_is_new(name, entry)
    except ClashError as clash:
        raise RefusedError(clash.problem) from None
    others.admit(name, entry)


def _sealed(gateways: WireguardTable, secret: str | None, entry: ClientEntry) -> str | None:
    """A sealed key is bound to the client's public key, so it must be sealed again when that changes."""
    return None if secret is None else keys.PresharedKeySeal(keys.read_key(gateways.key)).seal(secret, entry.key)
