"""Disaster recovery: builds a new cluster from a backup, or from the data of one survivor.

A restored cluster is a new cluster with the old state. It has its own cluster id, so no process or directory of the old
cluster can talk to it. It starts out as a single data directory. The other nodes start with empty directories, and get
their votes one by one.

There must never be two restored clusters that both have owners. So after `restore`, the node leads only once all the
others have connected with empty directories and stored the new cluster id, as at bootstrap
(raftstore/raft/election.py). After `recover` it leads immediately, because the operator has confirmed that the
others are gone.

If the old nodes come back anyway, they stop when they contact the new cluster, whose id refers to theirs
(raftstore/members/lineage.py). That is only a second line of defense, because they may never contact it.
"""

import os
import secrets
import socket
import ssl
import stat
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from raftstore.audit.read import read_events
from raftstore.audit.trail import AuditTrail
from raftstore.config import Address, ClusterConfig, NodeConfig
from raftstore.doctor.tcp_ports import probing_context
from raftstore.errors import CorruptionError
from raftstore.manage.backup.files import BackupFile
from raftstore.manage.backup.saving import DATA_DISK, SavedState, load_backup, stopped_node
from raftstore.manage.backup.survivor_files import name_unused_files, save_kept_values
from raftstore.manage.data_directory import write_founder
from raftstore.manage.errors import ProcedureError
from raftstore.manage.progress import Progress, silent
from raftstore.members import CLIENT_ADDRESSES, ClusterMap, Member, addressed, keeping_unspecified, settings_in_force
from raftstore.members.lineage import successor_id
from raftstore.ownership import StateMachine
from raftstore.ownership.recovery import begin_again
from raftstore.protocol.ops import NUMBER_MAX
from raftstore.storage import identity as identities
from raftstore.storage.converted import as_converted, is_converted
from raftstore.storage.markers import has_replaced_mark, is_unused, remove_start_mark
from raftstore.storage.owned_disk import owner_of_data
from raftstore.system.disk import Disk
from raftstore.system.file_owners import FileOwner, make_owned_directory
from raftstore.system.foreign_links import real_path, remove_tree
from raftstore.system.users import user_and_host

CONFIRMATION = "the others are gone"  # what the operator must enter before `recover_cluster` does anything
PROBE_TIMEOUT_S = 1.0
HANDSHAKE_TIMEOUT_S = 5.0  # A busy node must not be mistaken for a silent port.


class Restored(NamedTuple):
    """The result of `restore_cluster`."""

    changed_settings: list[str]
    """One sentence for each member or setting of the old cluster that cluster.conf has changed."""
    waits_for: list[str]
    """The nodes that must start with empty data directories before the cluster serves."""


class Recovered(NamedTuple):
    """The result of `recover_cluster`."""

    changed_settings: list[str]
    """One sentence for each member or setting of the old cluster that cluster.conf has changed."""
    old_data_dir: Path
    """Where the node's old data directory was moved."""


def restore_cluster(
    config: ClusterConfig,
    node_id: str,
    file: BackupFile,
    *,
    end_sessions: bool,
    settings_from_file: bool = False,
    above: int = 0,
    confirm: str | Callable[[], str] = "",
    progress: Progress = silent,
) -> Restored:
    """Create a new cluster's data directory from a backup, after the old cluster has been shut down permanently.

    Call this for one node only, on its machine. Then start that node, and start all others with empty data directories.
    `file` is as for `load_backup`.

    `end_sessions` has no default, because neither choice is always safe. With True, all clients must log in again, and
    the sessions' values are lost. With False, clients can reattach unless their policy is "terminate", but a session
    that has ended since the backup is back, and a request that has been accepted since can be replayed.

    The cluster keeps its stored settings, unless `settings_from_file` replaces them with those in `config`. The members
    always come from `config`. Epochs and versions start above `above`, which you need only if the clock was set back.

    Raises ProcedureError, and changes nothing, if the node has data or if another node still answers. If its port
    accepts connections without a node's TLS handshake, as a proxy does, `confirm` is needed as for `recover_cluster`.
    """
    node = _founder(config, node_id)
    with suppress(CorruptionError):
        identities.check_format(DATA_DISK, str(node.data_dir))
    for directory in (node.data_dir, node.audit_dir):
        if not is_unused(DATA_DISK, str(directory)):
            raise ProcedureError(
                f"{directory} is not empty. Move its contents elsewhere if this node's data is not needed."
            )
    saved = load_backup(file)
    _check_clock(saved, above)
    if not config.is_sticky and (unclear := _probe_others(config, node, saved.cluster_map.members, progress)):
        progress(_about_open_ports(unclear))
        _require_confirmation(confirm)
    if not settings_from_file:
        config = _keeping_settings(config, saved, progress)
    changed_settings = _keeping_privacy(config, saved).differences(saved.cluster_map)
    _replace_directory(config, node, saved, above, end_sessions)
    others = [] if config.is_sticky else [other for other in config.node_ids if other != node.id]
    return Restored(changed_settings, others)


def recover_cluster(
    config: ClusterConfig,
    node_id: str,
    *,
    confirm: str | Callable[[], str],
    end_sessions: bool,
    settings_from_file: bool = False,
    above: int = 0,
    progress: Progress = silent,
) -> Recovered:
    """Build a new cluster from the data of one stopped node, after a majority of the nodes have lost their disks.

    Changes that the node never received are lost. It serves as soon as it starts, so if another node is still serving
    clients, sessions get two owners. Probing their ports cannot rule that out. `confirm` must therefore be the phrase
    "the others are gone", or a function that prompts for it, which is called after all checks.

    Kept sessions get the last values that the node's stop has left on its disk. `progress` counts those, and names the
    files that the new cluster does not use.

    The other arguments are as for `restore_cluster`. A survivor may have lagged, so `end_sessions` has no default here
    either. Raises ProcedureError, and changes nothing, if another node answers or the phrase is wrong.
    """
    node = _founder(config, node_id)
    if config.is_sticky:
        raise ProcedureError("sticky nodes need no majority. Start the node, or restore a snapshot.")
    problems: dict[str, str] = {}
    trail = AuditTrail(
        node.audit_dir,
        cluster=config.cluster,
        node_id=node.id,
        bounds=config.audit,
        on_problem=problems.__setitem__,
        disk=DATA_DISK,
    )
    with stopped_node(node.data_dir, trail=trail) as found:
        _check_clock(found, above)
        if unclear := _probe_others(config, node, found.cluster_map.members, progress):
            progress(_about_open_ports(unclear))
        index, term = found.end
        progress(f"the log of {node.id} ends with entry {index} of term {term}")
        if has_replaced_mark(DATA_DISK, str(node.data_dir)):
            progress(f"{node.id} has seen a cluster that was restored from its own, and that may have newer data.")
        save_kept_values(DATA_DISK, str(node.data_dir), node.id, found.machine, end_sessions, progress)
        name_unused_files(DATA_DISK, str(node.data_dir), progress)
        progress(f"If a node other than {node.id} still serves clients, sessions get two owners.")
        _require_confirmation(confirm)
        if "AUDIT_MISMATCH" not in problems:  # Otherwise the end of the log was never committed.
            trail.close(0)
        for kind, detail in problems.items():
            progress(f"{kind}: {detail}")
        if not settings_from_file:
            config = _keeping_settings(config, found, progress)
        changed_settings = _keeping_privacy(config, found).differences(found.cluster_map)
        aside = f"{node.data_dir}.before-{datetime.now(UTC):%Y%m%dT%H%M%SZ}"
        _replace_directory(config, node, found, above, end_sessions, aside)
    return Recovered(changed_settings, Path(aside))


def _founder(config: ClusterConfig, node_id: str) -> NodeConfig:
    """Return the configuration of the node that bootstraps the new cluster, with the real path of its data directory.

    A symlink is thus left alone, and the new directory is created on the disk that it points to.
    """
    node = config.node(node_id)
    node = replace(node, data_dir=real_path(node.data_dir))
    if node.data_dir.is_mount():
        raise ProcedureError(
            f"{node.data_dir} is a mount point, which cannot be renamed. Make a directory in it, move the files of "
            f"{node.id} there, and name that directory as `data_dir` of {node.id} in cluster.conf."
        )
    return node


def _check_clock(found: SavedState, above: int) -> None:
    """Raise ProcedureError if neither the wall clock nor `above` exceeds the numbers of an earlier restore.

    The new numbers would then continue from the saved ones, and repeat those that the old cluster has issued since.
    """
    floor = found.machine.floor
    if max(time.time_ns() // 1_000, above) <= floor:
        raise ProcedureError(
            f"nothing was changed, because the old cluster's epochs start at {floor}, which is ahead of this machine's "
            "clock in microseconds. Correct the clock, or pass --above with a number above all epochs and versions "
            "that the old cluster may have issued."
        )


def _replace_directory(
    config: ClusterConfig, node: NodeConfig, found: SavedState, above: int, end_sessions: bool, aside: str | None = None
) -> None:
    """Install the new cluster's data directory. With `aside`, the old directory is renamed to that.

    In that case the node leads immediately, and its audit trail continues in the new directory.
    """
    place = str(node.data_dir)
    made = f"{node.data_dir}.restoring-{secrets.token_hex(4)}"
    who = user_and_host()
    wall_ms = time.time_ns() // 1_000_000
    owner = _owner_of_new_directory(node)
    DATA_DISK.makedirs(str(node.data_dir.parent))
    make_owned_directory(made, owner)
    try:
        make_directory(DATA_DISK, made, config, node.id, found, aside is not None, who, wall_ms, above, end_sessions)
        if aside is None:
            remove_start_mark(DATA_DISK, place)
        else:
            DATA_DISK.rename(place, aside)
        DATA_DISK.rename(made, place)  # This fails if the directory is not empty.
    except BaseException:
        with suppress(OSError):
            remove_tree(Path(made))
        raise
    if aside is not None:
        with suppress(FileNotFoundError):  # `audit.dir` may point elsewhere.
            DATA_DISK.rename(f"{aside}/audit", f"{place}/audit")
    DATA_DISK.sync_dir(str(node.data_dir.parent))


def _owner_of_new_directory(node: NodeConfig) -> FileOwner:
    """Return who should own a new data directory.

    If the old directory is gone, the node's user is the one who alone can read its key.
    """
    if not node.data_dir.exists() and node.key.exists():
        key = node.key.lstat()
        if not key.st_mode & (stat.S_IRGRP | stat.S_IROTH):
            return FileOwner.of(key)
    return owner_of_data(node.data_dir)


def make_directory(
    disk: Disk,
    place: str,
    config: ClusterConfig,
    node_id: str,
    found: SavedState,
    leads_at_once: bool,
    who: str,
    wall_ms: int,
    above: int = 0,
    end_sessions: bool = False,
    entropy: Callable[[int], bytes] = os.urandom,
) -> StateMachine:
    """Create the data directory `place` for a new cluster with the state `found`, and return its initial state.

    With `leads_at_once` the node does not wait for the others.
    """
    members = (node_id,) if config.is_sticky else config.node_ids
    cluster_id = successor_id(found.cluster_map.cluster_id, entropy(16).hex())
    if is_converted(found.cluster_map.cluster_id):
        cluster_id = as_converted(cluster_id)
    seatless = _keeping_privacy(config, found).first_map(cluster_id, found.cluster_map.level, dict.fromkeys(members, 0))
    seatless = _keeping_public_addresses(config, keeping_unspecified(seatless, found.cluster_map), found.cluster_map)
    machine = begin_again(found.machine, seatless, wall_ms=wall_ms, above=above, end_sessions=end_sessions)
    source = f"entry {machine.index} with chain head {machine.head.hex()} of cluster {found.cluster_map.cluster_id}"
    index, term = found.end
    # The node's audit files may contain events that its log has lost, because a node applies an entry as soon as a
    # majority has it on disk. So the new cluster continues after their numbers and log indexes.
    audit = config.node(node_id).audit_dir
    for event in read_events(audit, found.machine.event_seq - 1, NUMBER_MAX, disk) if disk.exists(str(audit)) else ():
        machine.event_seq = max(machine.event_seq, event["number"] + 1)
        machine.index = index = max(index, event.get("index", 0))
    asked_by = f"{who}, from {source}"
    write_founder(
        disk,
        place,
        config,
        node_id,
        machine,
        (index, term),
        asked_by,
        wall_ms,
        leads_at_once=leads_at_once,
        entropy=entropy,
    )
    return machine


def _keeping_settings(config: ClusterConfig, found: SavedState, progress: Progress) -> ClusterConfig:
    """Return the file's configuration with the old cluster's stored settings, and report those that differ.

    A sticky node always follows its file. So does a cluster whose file omits client addresses, as `_keeping_privacy`
    explains for the opposite case.
    """
    if config.is_sticky:
        return config
    stored = settings_in_force(found.cluster_map)
    if config.audit.client_addresses == "omit":
        stored.pop(CLIENT_ADDRESSES, None)
    for name, in_file in config.changes_of(found.cluster_map).items():
        if name in stored:
            progress(f"The cluster keeps its stored setting: {name} is {stored[name]}, and not {in_file}.")
    return config.with_settings(stored)


def _keeping_privacy(config: ClusterConfig, found: SavedState) -> ClusterConfig:
    """Return the new cluster's configuration, which omits client addresses if the old cluster did.

    The file may never have had that setting, and an address cannot be removed from the trail later. A sticky node
    follows its file, if that has the setting.
    """
    omitting = {CLIENT_ADDRESSES: "omit"}
    has_omitted = omitting.items() <= set(found.cluster_map.settings)
    follows_file = config.is_sticky and config.names_client_addresses
    return config.with_settings(omitting) if has_omitted and not follows_file else config


def _keeping_public_addresses(config: ClusterConfig, first: ClusterMap, previous: ClusterMap) -> ClusterMap:
    """Return the first map, in which each member keeps its public address unless the file gives it another one.

    The local file may not reflect an earlier `raftstore member update`. A sticky node always follows its file.
    """
    in_file = config.public_addresses_for(first)
    kept = {
        node_id: address
        for node_id, address in previous.public_addresses.items()
        if not config.is_sticky and first.member(node_id) and address not in in_file.values()
    }
    return addressed(first, {**kept, **in_file})


def _require_confirmation(confirm: str | Callable[[], str]) -> None:
    words = confirm if isinstance(confirm, str) else confirm()
    if words != CONFIRMATION:
        raise ProcedureError(f'nothing was changed, because the confirmation was not "{CONFIRMATION}".')


def _probe_others(
    config: ClusterConfig, node: NodeConfig, members: tuple[Member, ...], progress: Progress
) -> list[str]:
    """Return the other nodes whose ports are open although no node answers. Raises ProcedureError if one does.

    Without a valid certificate, a node cannot be told from a proxy, so every open port counts as a node.
    """
    places = {(m.node_id, m.address) for m in members} | {(n.id, str(n.peer)) for n in config.nodes}
    open_ports = []
    for other, address in sorted(places):
        try:
            if other != node.id and _accepts_connections(address):
                open_ports.append((other, address))
        except socket.gaierror as problem:
            progress(f"The name server has no address for {address}: {problem.strerror}. Make sure {other} is stopped.")
    tls = probing_context(config, [node]) if open_ports else None
    answering = sorted({other for other, address in open_ports if tls is None or _is_node(address, tls)})
    if answering:
        raise ProcedureError(
            f"these nodes still answer: {', '.join(answering)}. If a majority can be started, start it, and nothing is "
            "lost. Otherwise stop these nodes, and recover from the one with the newest log."
            + ("" if tls else f" To tell a node from a proxy, this command needs a valid {node.cert}.")
        )
    return sorted({other for other, _ in open_ports})


def _about_open_ports(node_ids: list[str]) -> str:
    return (
        f"Something accepts connections for {', '.join(node_ids)}, but completes no TLS handshake as a node. That may "
        "be a proxy, or a node that hangs or has a bad certificate. Continue only if no such node is running."
    )


def _is_node(address: str, tls: ssl.SSLContext) -> bool:
    """Whether the peer presents a certificate from the cluster's CA."""
    try:
        with socket.create_connection(Address.parse(address), HANDSHAKE_TIMEOUT_S) as connection:
            secured = tls.wrap_socket(connection)
    except OSError:
        return False
    with secured, suppress(OSError):
        secured.unwrap()  # Closing without this would look like a failed handshake.
    return True


def _accepts_connections(address: str) -> bool:
    """Whether anything accepts connections at a node's address. Raises gaierror if its name does not resolve."""
    try:
        socket.create_connection(Address.parse(address), PROBE_TIMEOUT_S).close()
    except socket.gaierror:
        raise
    except OSError:
        return False
    return True
