"""Replaces the gateways' private key, without losing any key if it is interrupted.

1. The new key goes into `server.key.new`.
2. Each client's entry gets its public key, and each preshared key is sealed with it. That may take many operations.
3. The current key is saved in its own file, and `server.key` gets the new one.
4. The bundles are written, and `server.key.new` is deleted.

So every key that has sealed something is in a file (`key_files.py`) at all times. Each step is idempotent.

The rotation grants no ownership. A gateway sees every client as changed and releases it, and no gateway serves it until
all earlier leases have expired. A gateway with the old key refuses it and reports itself unhealthy, but keeps its vote.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import orjson

from raftstore.client import Client
from raftstore.errors import Rejected, Unavailable
from raftstore.manage.bundles.writing import bundle_path, offer_bundle, write_bundle
from raftstore.manage.cluster import Cluster
from raftstore.manage.errors import RefusedError
from raftstore.manage.progress import Progress, reporting, silent
from raftstore.manage.wireguard.batches import batch_bounds
from raftstore.manage.wireguard.clients import CHANGE_ATTEMPTS_MAX, gateways_of
from raftstore.manage.wireguard.hosts import statuses_in_reach
from raftstore.manage.wireguard.key_files import KeyFiles
from raftstore.manage.wireguard.server_key import check_server_key, key_digests, rotated_key
from raftstore.members import WITNESS
from raftstore.protocol.gateway_names import ROTATED_KEY
from raftstore.status import Status
from raftstore.system.foreign_links import copying
from raftstore.system.programs import CommandError
from raftstore.system.text_files import expanded
from raftstore.types import Reason, Table
from raftstore.wireguard.clients.batches import batches
from raftstore.wireguard.clients.entry import (
    CLIENTS,
    DISABLED,
    ClientEntry,
    all_clients_in,
    clients_in,
    printable,
    unreadable,
    with_new_nonce,
)
from raftstore.wireguard.clients.keys import PresharedKeySeal, new_key, public_key, read_key
from raftstore.wireguard.shared_settings import digest


class RotatedWireguardKey(NamedTuple):
    """What `rotate_wireguard_key` has done, and what is left for the operator."""

    public_key: str
    """The new public key, which each client's file needs as `PublicKey`."""
    clients: int
    """The number of clients, including disabled ones."""
    gateways: dict[str, str | None]
    """The gateways that are not known to run with the new key, each with the command that installs its bundle.

    The command is None if no bundle can be written here. Copy the key file instead. Restart each gateway afterwards.
    """


async def rotate_wireguard_key(
    cluster: Cluster, *, confirm: Callable[[], None] | None = None, progress: Progress = silent
) -> RotatedWireguardKey:
    """Give the gateways a new private key, seal all preshared keys with it, and write the bundles.

    **This disconnects all clients** until a gateway has restarted with the new key and their files have its public key.
    The gateways' key file must be on this machine. The old key is kept in a file next to it.

    After an interruption, call this again on the same machine. It does not generate another key while the last rotation
    is unfinished, a client expects an old key, or a running gateway lacks the new one. `confirm` is called before a
    rotation starts, and can abort it by raising.

    Raises RefusedError if the key file is not that of the gateways, or if a preshared key cannot be decrypted.
    """
    files = KeyFiles(Path(gateways_of(cluster).key))
    with files.locked():
        async with cluster.connect() as client:
            table = await client.read_table()
        rotation = _KeyRotation(cluster, files, await statuses_in_reach(cluster))
        unfinished = rotation.unfinished_key(table)
        key = unfinished or new_key()
        rotation.changes(table, key)  # only to raise its errors before anything is changed
        if unfinished is not None:
            source = files.new if files.new.exists() else files.current
            progress(f"Resuming the rotation with the key in {source}. No new key is generated.")
        if confirm is not None and rotated_key(table) != public_key(key):
            confirm()
        files.keep_new(key)
        try:
            async with cluster.connect() as client, reporting(progress, "Re-encrypting the preshared keys."):
                table = await rotation.change_clients(client, key)
            files.replace_current(key)
            lagging = rotation.write_bundles(table, key)
            files.forget_new()
        except BaseException as problem:  # also Ctrl-C
            progress("The rotation is not finished, and clients may be disconnected. Run the same command here again.")
            if isinstance(problem, Unavailable):
                problem.add_note("The completed steps are kept")
            raise
    return RotatedWireguardKey(public_key(key), len(all_clients_in(table.entries)), lagging)


class _KeyRotation:
    """The steps that concern the cluster. `statuses` are those of the nodes that answer."""

    def __init__(self, cluster: Cluster, files: KeyFiles, statuses: Mapping[str, Status]) -> None:
        self._cluster = cluster
        self._files = files
        self._statuses = statuses

    @copying()
    def unfinished_key(self, table: Table) -> str | None:
        """Return the private key of a rotation that has not reached all clients and gateways yet, or None.

        A client also expects an old key if a backup from before the rotation has been restored.
        """
        if self._files.new.exists():
            return read_key(self._files.new)
        key = read_key(self._files.current)
        public = public_key(key)
        previous = self._files.all_keys().keys() - {public}
        has_outdated_clients = any(entry.server_key in previous for entry in all_clients_in(table.entries).values())
        has_other_gateways = any(reported != digest(public) for reported in key_digests(self._statuses, table).values())
        return key if has_outdated_clients or (has_other_gateways and rotated_key(table) == public) else None

    def changes(self, table: Table, key: str) -> dict[str, bytes]:
        """Return the entries that have to change for this private key. Raises RefusedError if that would lose one.

        The entry that names the key comes first. So if two machines rotate concurrently, the second one is refused.
        """
        known = self._files.all_keys()
        if rotated_key(table) not in known:
            current = public_key(read_key(self._files.current))
            check_server_key(gateways_of(self._cluster), current, self._statuses, table)
        public = public_key(key)
        seal = PresharedKeySeal(key)
        seals = [PresharedKeySeal(each) for each in known.values()]
        changes = {} if rotated_key(table) == public else {ROTATED_KEY: public.encode()}
        for prefix in (CLIENTS, DISABLED):
            for name, entry in clients_in(table.entries, prefix).items():
                if entry.server_key != public:
                    fields = {"server_key": public}
                    if entry.sealed_key is not None:
                        fields["sealed_key"] = seal.seal(self._preshared_key(name, entry, seals), entry.key)
                    changes[prefix + name] = _with_fields(table.entries[prefix + name], fields)
        return changes

    def _preshared_key(self, name: str, entry: ClientEntry, seals: Iterable[PresharedKeySeal]) -> str:
        if not (isinstance(entry.sealed_key, str) and isinstance(entry.key, str)):
            raise unreadable(printable(name))
        for seal in seals:
            with suppress(CommandError):
                return seal.open(entry.sealed_key, entry.key)
        raise RefusedError(
            f"the preshared key of {printable(name)} would be lost, because {self._files.current} cannot decrypt it. "
            "Use the key file with which the client was added, or remove the client."
        )

    async def change_clients(self, client: Client, key: str) -> Table:
        """Return a table in which all clients expect this key.

        Each operation expects the version that the previous one produced, so it cannot undo a concurrent change.
        """
        bounds = batch_bounds(self._cluster.config, await client.cluster_map())
        for _ in range(CHANGE_ATTEMPTS_MAX):
            table = await client.read_table()
            if not (changes := self.changes(table, key)):
                return table
            version = table.version
            try:
                for batch in batches(((place, {place: value}) for place, value in changes.items()), bounds):
                    version = await client.change_table(version, batch.changes)
            except Rejected as refusal:
                if refusal.reason is not Reason.VERSION_MISMATCH:
                    raise
        raise RefusedError("the shared table keeps changing. Wait for the other changes to finish, and try again.")

    def write_bundles(self, table: Table, key: str) -> dict[str, str | None]:
        """Write the bundles of all gateways, and return `RotatedWireguardKey.gateways`."""
        config_path = self._cluster.config_path
        commands = {}
        for node in (node for node in self._cluster.config.nodes if node.role != WITNESS):
            if expanded(bundle_path(self._cluster.config, node.id)).exists():
                write_bundle(config_path, node.id)  # This raises rather than leave a bundle with the old key.
            commands[node.id] = offer_bundle(config_path, node.id)
        reported = key_digests(self._statuses, table)
        wanted = digest(public_key(key))
        return {node_id: commands.get(node_id) for node_id in (*commands, *reported) if reported.get(node_id) != wanted}


def _with_fields(value: bytes, fields: Mapping[str, str]) -> bytes:
    """Fields added by a newer release are preserved."""
    return with_new_nonce(orjson.dumps(orjson.loads(value) | fields))
