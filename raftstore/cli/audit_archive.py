"""`raftstore audit archive` moves old audit files away, and `forget` declares that some of them are gone on purpose."""

from pathlib import Path

import click

from raftstore.audit import archived
from raftstore.audit.archive import archive_files
from raftstore.audit.lines import first_of
from raftstore.audit.read import list_files
from raftstore.cli.exits import Failure
from raftstore.cli.output import print_progress, print_step
from raftstore.cli.paths import TypedPath
from raftstore.cli.target import Target, common_options, node_option
from raftstore.config import NodeConfig
from raftstore.config.reserves import reserves_of
from raftstore.storage.owned_disk import OwnedDisk
from raftstore.system.wording import counted


@click.command()
@click.argument("directory", required=False, type=TypedPath(path_type=Path, file_okay=False))
@common_options()
def archive(target: Target, directory: Path | None) -> None:
    """Move the old audit files of this machine's nodes into DIRECTORY, compressed.

    Use this to keep the trail on another disk. It also works while a node is down, and if its disk is full. No node
    deletes archived files. The two newest files stay. If the command is interrupted, run it again. It refuses a
    directory in memory, such as a tmpfs, and stops before it takes the space that a node needs.

    The default directory is `audit.archive` in cluster.conf, which is also where `audit owner` and `audit verify`
    search. In a container, that is on the data volume. Each node remembers what was archived, and `audit verify` fails
    if that is not there, until you run `audit forget`.

    If you replace a node's disk, rename its archive, because the node starts a new trail.
    """
    nodes = _nodes_here(target)
    if not nodes:  # That is no error, because a new node has none until it has started.
        print_progress(f"Nothing was moved, because {_no_files(target)}")
    for node in nodes:
        place = directory.absolute() / node.id if directory else target.config.archive_of(node.id)
        moved = archive_files(node.audit_dir, place, reserves_of(target.config))
        print_step(f"{counted(moved, 'file')} moved to {place}")
        if moved and place.stat().st_dev == node.audit_dir.stat().st_dev:
            print_progress(f"That is on the same disk as {node.audit_dir}, where the files still take space.")
    if directory:
        setting = f'archive = "{directory.absolute()}"'
        click.echo(f"To let other commands find them, set {setting} under [audit] in cluster.conf.")


@click.command()
@click.option("--from", "first", type=click.IntRange(1), default=1, metavar="NUMBER", help="The first event to forget.")
@click.option(
    "--to",
    "last",
    type=click.IntRange(1),
    metavar="NUMBER",
    help="The last event to forget. [default: the one before the oldest file in the archive]",
)
@common_options(node_option("Only for this node. [default: all nodes on this machine]"))
def forget(target: Target, first: int, last: int | None) -> None:
    """Declare that you have deleted archived audit files, or keep them offline.

    `audit verify` then no longer expects these events in the archive. Run this on the node's machine. It deletes no
    events, and files that you put back are verified again.

    Remove files oldest first. A hole between two files still fails the verification, unless another node has its
    events.

    \b
      raftstore audit forget
      raftstore audit forget --node vpn-1 --from 1 --to 1244
    """
    if last is not None and last < first:
        raise click.BadParameter(f"{last} is before --from {first}.", param_hint="--to")
    spans = {node: archived.Span(first, last or _before_archive(target, node)) for node in _nodes_here(target)}
    if not spans:
        raise Failure(_no_files(target))
    for node, span in spans.items():
        forgotten = archived.forget(node.audit_dir, span, OwnedDisk())
        for gone in forgotten:
            print_step(f"{node.id} no longer expects events {gone.first} to {gone.last} in its archive")
        if not forgotten:
            print_step(f"{node.id} has nothing to forget")


def _nodes_here(target: Target) -> list[NodeConfig]:
    return [node for node in target.nodes if node.audit_dir.is_dir()]


def _no_files(target: Target) -> str:
    places = ", ".join(str(node.audit_dir) for node in target.nodes)
    return f"no node has its audit files in {places}. Run this on a node's machine, with its cluster.conf."


def _before_archive(target: Target, node: NodeConfig) -> int:
    """Return the number of the last event before a node's archive. An empty one may only be unmounted."""
    place = target.config.archive_of(node.id)
    if files := list_files(place) if place.is_dir() else []:
        return first_of(files[0]) - 1
    if spans := archived.read_archived(node.audit_dir):
        raise Failure(
            f"{place} has no audit files, so nothing was changed. Mount its disk. If you have removed them all, add "
            f"--node {node.id} --to {spans[-1].last}."
        )
    return 0
