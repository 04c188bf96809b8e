"""`raftstore snapshot` saves the state of a cluster and restores it. `raftstore recover` goes on from one survivor.

A restored cluster is a new one that remembers. It has a cluster id of its own, so no process and no directory of the
former cluster can talk to it. At first it consists of one data directory. The other nodes start with empty directories,
and get their votes one by one.

There must not be two restored clusters of which each has owners. So after `restore` the node leads only when all the
others have connected with empty directories and have stored the new cluster id, as at a founding
(raftstore/raft/election.py). After `recover` it leads at once, because somebody has said that the others are gone.
"""

from __future__ import annotations

import asyncio
import getpass
import os
import secrets
import shutil
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import BinaryIO, NamedTuple

import click

from raftstore.audit.read import read_events
from raftstore.audit.trail import AuditTrail
from raftstore.cli.exits import Failure
from raftstore.cli.output import show, table_of_one
from raftstore.cli.target import Target, api_command, common_options, node_option, output_option
from raftstore.config import Address, ClusterConfig, NodeConfig
from raftstore.converted import as_converted, is_converted, read_conversion
from raftstore.errors import CorruptionError, FormatError
from raftstore.formats import check_level
from raftstore.founding import write_founder
from raftstore.members import LEVEL_MAX, ClusterMap, Member
from raftstore.ops import NUMBER_MAX
from raftstore.ownership import Machine
from raftstore.ownership.records import STATE_NAMES
from raftstore.ownership.recovery import begin_again
from raftstore.ownership.snapshot import restore
from raftstore.raft.entries import check_entries
from raftstore.raft.journal import NO_OP
from raftstore.storage import identity as identities
from raftstore.storage.snapshot_format import check_file, check_format, read_chunks
from raftstore.storage.start_mark import is_unused, remove_mark
from raftstore.storage.store import Store
from raftstore.storage.values import REMEDY, Limits
from raftstore.storage.wal_format import digest16
from raftstore.system.disk import Disk, OsDisk

GONE = "the others are gone"  # what a person has to type before `recover` does anything
PROBE_TIMEOUT_S = 1.0
DISK = OsDisk()
CHUNK_BYTES_MAX = Limits().snapshot_chunk_bytes_max


class Saved(NamedTuple):
    """The state of a cluster after one entry of its log. `cluster` is the digest of the cluster's name."""

    end: tuple[int, int]  # index and term of that entry
    cluster: bytes
    machine: Machine
    cluster_map: ClusterMap


@click.group()
def snapshot() -> None:
    """Save the state of a cluster to a file, look at the file, and begin a new cluster with it."""


_file = click.argument("file", type=click.Path(path_type=Path, dir_okay=False))


@snapshot.command()
@_file
@click.option("--local", is_flag=True, help="Save what the node knows, without asking the others. It may be old.")
@api_command
def save(target: Target, file: Path, local: bool) -> None:
    """Save all sessions, nodes and settings of the cluster to FILE, which must not exist.

    The file holds the addresses of clients, so only you can read it.

    \b
      raftstore snapshot save monday.snap
    """

    async def copy(output: BinaryIO) -> None:
        async with target.connect() as client:
            async for piece in client.snapshot(consistency="local" if local else "linearizable"):
                output.write(piece)

    with _new_file(file) as output:
        asyncio.run(copy(output))
        output.flush()
        try:
            saved: Saved | FormatError = read_saved(file)  # This proves that the file is whole.
        except FormatError as other:
            saved = other  # The node runs another release, which can use the file. So it stays.
    if isinstance(saved, FormatError):
        raise saved
    _show(target, saved)


@snapshot.command()
@_file
@common_options(output_option)
def inspect(target: Target, file: Path) -> None:
    """Show what is in FILE. The exit status is 1 if the file is not whole, or has the format of another release."""
    try:
        saved = read_saved(file)
    except FormatError as other:
        raise Failure(str(other), body={"whole": None, "format_version": other.version}) from None
    _show(target, saved)


_restoring = common_options(node_option("The node that begins the cluster.", required=True))
_above = click.option(
    "--above",
    type=click.IntRange(0, NUMBER_MAX // 2),
    default=0,
    metavar="N",
    help="Let all epochs and versions begin above N. You need this only if the clock was set back.",
)
_end_sessions = click.option("--end-sessions", is_flag=True, help="End all sessions. Otherwise clients can reattach.")


def _place(target: Target) -> tuple[ClusterConfig, NodeConfig]:
    """Return the configuration of the node that begins the cluster."""
    [node] = target.nodes
    if node.data_dir.is_mount():
        raise Failure(
            f"{node.data_dir} is a mount point, which cannot be renamed. Make a directory in it, move the files of "
            f"{node.id} there, and name that directory as `data_dir` of {node.id} in cluster.conf."
        )
    return target.config, node


@snapshot.command("restore")
@_file
@_above
@_end_sessions
@_restoring
def restore_file(target: Target, file: Path, above: int, end_sessions: bool) -> None:
    """Begin a new cluster with the state in FILE, after the former cluster has stopped for good.

    Run this for one node only. The new cluster serves when all other nodes of cluster.conf have started with empty
    data directories.

    \b
      raftstore snapshot restore monday.snap --node vpn-1
    """
    config, node = _place(target)
    with suppress(CorruptionError):
        identities.check_format(DISK, str(node.data_dir))
    for directory in (node.data_dir, node.audit_dir):
        if not is_unused(DISK, str(directory)):
            raise Failure(f"{directory} is not empty. Move its content away if nobody needs this node's data.")
    saved = read_saved(file)
    if not config.is_sticky:
        _refuse_if_others_answer(config, node, saved.cluster_map.members)
    _begin(config, node, saved, above, end_sessions)
    click.echo(f"{node.id} is restored. Start it: raftstore run --node {node.id}")
    others = [other for other in config.node_ids if other != node.id and not config.is_sticky]
    if others:
        click.echo(
            f"It serves when {', '.join(others)} run too, with empty data directories. If one of them is gone for "
            f"good, delete its [[node]] table and {node.data_dir}, and restore again."
        )


@click.command()
@click.option("--confirm", metavar="WORDS", help=f'For scripts: "{GONE}", so that nobody is asked.')
@_above
@_end_sessions
@_restoring
def recover(target: Target, above: int, end_sessions: bool, confirm: str | None) -> None:
    """Go on from the data of one node, after a majority has lost its disks.

    Stop the node first. What it has never heard of is lost. Its old data directory gets another name and stays. The
    node serves as soon as you start it. Then start the others with empty data directories.

    \b
      raftstore recover --node vpn-1
    """
    config, node = _place(target)
    if config.is_sticky:
        raise Failure("sticky nodes need no majority. Start the node, or restore a snapshot.")
    troubles: dict[str, str] = {}
    tell = troubles.__setitem__
    trail = AuditTrail(node.audit_dir, cluster=config.cluster, node_id=node.id, bounds=config.audit, on_trouble=tell)
    with stopped_node(node.data_dir, trail=trail) as found:
        _refuse_if_others_answer(config, node, found.cluster_map.members)
        click.echo(f"the log of {node.id} ends with entry {found.end[0]} of term {found.end[1]}", err=True)
        click.echo(f"If a node other than {node.id} still serves clients, sessions get two owners.", err=True)
        if (confirm or click.prompt(f'Type "{GONE}" to go on', err=True)) != GONE:
            raise Failure(f'nothing was changed, because the words were not "{GONE}".')
        if "AUDIT_MISMATCH" not in troubles:  # Otherwise the end of the log was never committed.
            trail.close(0)
        for kind, detail in troubles.items():
            click.echo(f"{kind}: {detail}", err=True)
        aside = f"{node.data_dir}.before-{datetime.now(UTC):%Y%m%dT%H%M%S}"
        _begin(config, node, found, above, end_sessions, aside)
    click.echo(
        f"{node.id} can go on. Its old data is in {aside}. Start it: raftstore run --node {node.id}\n"
        "Then start the other nodes with empty data directories. Keep their old ones elsewhere."
    )


# --- reading ---------------------------------------------------------------------------------------------------------


def read_saved(file: Path, disk: Disk = DISK) -> Saved:
    """Check the whole file, and load the state in it. Raises FormatError if another release has written it."""
    try:
        with closing(disk.open(str(file), read_only=True)) as opened:
            check_format(opened, str(file))
            header, _ = check_file(opened, str(file), CHUNK_BYTES_MAX)
            machine = restore(data for _, data in read_chunks(opened, str(file), CHUNK_BYTES_MAX))
    except (CorruptionError, ValueError) as problem:
        text = str(problem).removesuffix(f"; {REMEDY}")
        raise Failure(f"{text}. The file is not whole, so use another one.", body={"whole": False}) from None
    return _saved(str(file), (header.index, header.term), header.cluster, machine)


def _saved(source: str, end: tuple[int, int], cluster: bytes, machine: Machine) -> Saved:
    if machine.cluster_map is None:
        raise Failure(f"{source} holds no cluster, because the cluster had not begun.")
    check_level(source, machine.cluster_map.level, LEVEL_MAX)
    return Saved(end, cluster, machine, machine.cluster_map)


@contextmanager
def stopped_node(directory: Path, disk: Disk = DISK, trail: AuditTrail | None = None) -> Iterator[Saved]:
    """Load the newest snapshot of a stopped node and all entries behind it, and keep the node from starting meanwhile.

    Nobody knows which of the last entries were committed. All of them count, because an acknowledged one may be there.
    The audit files may lack the events of these entries. Closing `trail` adds them.
    """
    identity = identities.read_identity(disk, str(directory))
    if identity is None:
        former = max(directory.parent.glob(f"{directory.name}.before-*"), default=None)
        hint = f" If `recover` was interrupted, the data is in {former}. Rename that to {directory}." if former else ""
        raise Failure(f"{directory} is not the data directory of a node.{hint}")
    cluster, node_id, _, strategy, _ = identity
    store, found = Store.open(disk, str(directory), cluster=cluster, node_id=node_id, strategy=strategy)
    try:
        check_entries(f"{directory}/wal", found.entries)
        info = found.snapshot
        machine = Machine() if info is None else restore(store.snapshot_reader().chunks(info))
        index, term = (0, 0) if info is None else (info.index, info.term)
        if trail is not None:
            trail.open(start_writer=False, is_converted=read_conversion(disk, str(directory)) is not None)
        for command, index, term in found.entries:
            if command[:1] != NO_OP:
                first, done = machine.event_seq + 1, machine.apply(index, term, command[1:])
                if trail is not None:
                    trail.append(index, first, done.events, done.head)
        yield _saved(str(directory), (index, term), digest16(cluster), machine)
    finally:
        store.abandon()


def _show(target: Target, saved: Saved) -> None:
    machine, now = saved.machine, saved.cluster_map
    # The file has only a digest of the cluster's name. So the name is known if cluster.conf is here and has the same.
    cluster = target.config.cluster if target.config_path.exists() else ""
    states = Counter(str(STATE_NAMES[record.state]) for record in machine.sessions.values())
    shown = {
        "whole": True,
        "cluster": cluster if digest16(cluster) == saved.cluster else None,
        "cluster_id": now.cluster_id,
        "map_version": now.version,
        "index": saved.end[0],
        "term": saved.end[1],
        "cluster_time_ms": machine.clock_ms,
        "wall_time": datetime.fromtimestamp(machine.last_wall_ms / 1_000, UTC).isoformat(timespec="seconds"),
        "members": now.node_ids,
        "sessions": states,
    }
    texts = {"members": ", ".join(now.node_ids), "sessions": ", ".join(f"{n} {state}" for state, n in states.items())}
    show(target.output, shown, table_of_one({**shown, **texts}.items()))


# --- writing ---------------------------------------------------------------------------------------------------------


@contextmanager
def _new_file(path: Path) -> Iterator[BinaryIO]:
    """Write a file that only this user can read. It is durable at the end, and is removed if anything fails."""
    with open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        try:
            yield file
            file.flush()
            os.fsync(file.fileno())
        except BaseException:
            path.unlink()
            raise
    DISK.sync_dir(str(path.absolute().parent))


def _begin(
    config: ClusterConfig, node: NodeConfig, found: Saved, above: int, end_sessions: bool, aside: str | None = None
) -> None:
    """Put the data directory of a new cluster in its place. With `aside`, the former directory gets that name.

    Such a node leads at once, and its audit trail goes on in the new directory.
    """
    for difference in config.differences(found.cluster_map):
        click.echo(f"{config.source} counts from now on. In the former cluster {difference}.", err=True)
    place, made = str(node.data_dir), f"{node.data_dir}.restoring-{secrets.token_hex(4)}"
    who, wall_ms = f"{getpass.getuser()} on {socket.gethostname()}", time.time_ns() // 1_000_000
    try:
        make_directory(DISK, made, config, node.id, found, aside is not None, who, wall_ms, above, end_sessions)
        if aside is None:
            remove_mark(DISK, place)
        else:
            DISK.rename(place, aside)
        DISK.rename(made, place)  # This fails if the directory is not empty.
    except BaseException:
        shutil.rmtree(made, ignore_errors=True)
        raise
    if aside is not None:
        with suppress(FileNotFoundError):  # Perhaps `audit.dir` names another place.
            DISK.rename(f"{aside}/audit", f"{place}/audit")
    DISK.sync_dir(str(node.data_dir.parent))


def make_directory(
    disk: Disk,
    place: str,
    config: ClusterConfig,
    node_id: str,
    found: Saved,
    leads_at_once: bool,
    who: str,
    wall_ms: int,
    above: int = 0,
    end_sessions: bool = False,
    entropy: Callable[[int], bytes] = os.urandom,
) -> Machine:
    """Make the data directory `place` of a new cluster with the state `found`. Returns the state with which it begins.

    With `leads_at_once` the node does not wait for the others.
    """
    members = (node_id,) if config.is_sticky else config.node_ids
    cluster_id = entropy(16).hex()
    if is_converted(found.cluster_map.cluster_id):
        cluster_id = as_converted(cluster_id)
    seatless = config.first_map(cluster_id, found.cluster_map.level, dict.fromkeys(members, 0))
    machine = begin_again(found.machine, seatless, wall_ms=wall_ms, above=above, end_sessions=end_sessions)
    source = f"entry {machine.index} with chain head {machine.head.hex()} of cluster {found.cluster_map.cluster_id}"
    index, term = found.end
    # The node's audit files may know what its log has lost, because a node applies an entry as soon as the disks of a
    # majority have it. So the new cluster counts on behind them, and the trail names the number between as a gap.
    audit = config.node(node_id).audit_dir
    for event in read_events(audit, machine.event_seq - 1, NUMBER_MAX, disk) if disk.exists(str(audit)) else ():
        if event.get("head") != machine.head.hex():
            machine.event_seq = event["number"] + 1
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


# --- are the others gone? --------------------------------------------------------------------------------------------


def _refuse_if_others_answer(config: ClusterConfig, node: NodeConfig, members: tuple[Member, ...]) -> None:
    places = {(m.node_id, m.address) for m in members} | {(n.id, str(n.peer)) for n in config.nodes}
    answering = sorted({other for other, address in places if other != node.id and _answers(address)})
    if answering:
        raise Failure(
            f"these nodes still answer: {', '.join(answering)}. If a majority can be started, start it, and nothing is "
            "lost. Otherwise stop these nodes, and recover from the one whose log is the newest."
        )


def _answers(address: str) -> bool:
    """Whether somebody accepts connections at the address of a node."""
    try:
        socket.create_connection(Address.parse(address), PROBE_TIMEOUT_S).close()
    except OSError:
        return False
    return True
