"""Reminds the operator to update the second copy of the directory that `raftstore init` has written.

That copy is needed only when the first is lost, so no one would notice in time that it is stale.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import click

from raftstore.manage.cluster import OPERATOR

# A bundle contains a node's own files, and exists only for a cluster on several machines.
_BUNDLES = "*.bundle"
_WATCHED = (_BUNDLES, f"{OPERATOR}.*", "ca.*", "ca-*", "revoked", "server.key")


@contextmanager
def reminding_of_copy(config_path: Path) -> Iterator[None]:
    """Print a reminder if the block succeeds, and has changed the operator's directory."""
    before = _versions(config_path)
    yield
    if before and _versions(config_path) != before:
        directory = config_path.absolute().parent
        click.echo(f"Files in {directory} have changed, so update your second copy and your backup of it.", err=True)


def _versions(config_path: Path) -> dict[Path, tuple[int, int]]:
    """Return the inode and modification time of each file that matters, or nothing for another kind of directory."""
    directory = config_path.parent
    with suppress(OSError):
        if any(directory.glob(_BUNDLES)):
            paths = [config_path, *(path for pattern in _WATCHED for path in directory.glob(pattern))]
            return {path: ((found := path.stat()).st_ino, found.st_mtime_ns) for path in paths}
    return {}
