"""Plans where and how to write a bundle's files, without losing anything that the operator has created."""

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from raftstore.config import ClusterConfig
from raftstore.install.machine import InstallError, Machine
from raftstore.install.places import file_places
from raftstore.install.record import InstallRecord
from raftstore.manage.bundles.file_format import (
    ARCHIVE_BYTES_MAX,
    AUTHORITY,
    CERTIFICATE,
    KEY,
    REVOKED,
    SERVER_KEY,
    Bundle,
)
from raftstore.manage.wireguard.key_files import KeyFiles
from raftstore.system.atomic_files import write_atomically
from raftstore.system.directories import ENTER_ONLY, make_directory
from raftstore.system.foreign_links import open_file
from raftstore.system.reprs import repr_without
from raftstore.system.steps import PlannedStep
from raftstore.system.text_files import read_bytes
from raftstore.transport.revocations import REVOKED_BYTES_MAX, lines_in, read_lines_of_list, with_lines
from raftstore.wireguard.clients.keys import read_key

PUBLIC = 0o644  # The scripts of a VPN may run as another user, and need these files.
PRIVATE = 0o600


class WantedFile(NamedTuple):
    """The desired content and mode of a file."""

    path: Path
    data: bytes
    mode: int = PUBLIC

    def __repr__(self) -> str:
        return repr_without(self, "data")

    def write(self) -> None:
        """Write the file atomically. It belongs to the caller, as whom the installed node runs."""
        make_directory(self.path.parent)
        write_atomically(self.path, self.data, self.mode, keep_owner=False)


def content_of(path: Path) -> bytes | None:
    """Return a file's content, or None if it does not exist. Raises InstallError if it is not a regular file."""
    if not os.path.lexists(path):
        return None
    if not path.is_file():
        raise InstallError(f"{path} is in the way, and is not a regular file. Move it away.")
    with open_file(path) as file:
        return read_bytes(file, str(path), ARCHIVE_BYTES_MAX)


def steps_for(file: WantedFile, machine: Machine) -> Iterator[PlannedStep]:
    """Yield the steps that bring a file to its desired state. A stricter mode is the operator's choice, and is kept."""
    path = file.path
    try:
        existing = content_of(path)
    except PermissionError:
        yield PlannedStep(f"write {path}, unless it is unchanged (only root can check)", file.write)
        return
    if existing is None:
        yield PlannedStep(f"write {path}", file.write)
    elif existing != file.data:
        if path.is_symlink():
            raise InstallError(f"{path} is a symlink, so something else manages it. Remove it, or update its target.")
        yield PlannedStep(f"replace {path}", file.write)
    elif not path.is_symlink():
        info = path.stat()
        if info.st_uid != machine.owner or stat.S_IMODE(info.st_mode) & ~file.mode:
            yield PlannedStep(f"set the owner of {path} to root, and its mode to {file.mode:o}", file.write)


def directory_steps(directories: list[Path], config: ClusterConfig) -> Iterator[PlannedStep]:
    """Yield the steps that create the missing directories. The sandbox can open only what exists."""
    sockets = Path(os.path.realpath(config.base_dir / config.socket_dir))  # `worker_group` must get through it.
    for path in directories:
        if not os.path.exists(path):
            mode = ENTER_ONLY if path == sockets else 0o700
            yield PlannedStep(f"create the directory {path}", partial(make_directory, path, mode))


def credentials(bundle: Bundle, config: ClusterConfig, installed_key: Path | None) -> Iterator[WantedFile]:
    """Yield the CA, the certificate and the key. A running node needs the new CA first.

    `installed_key` is where the machine's cluster.conf has the node's key. No other file is replaced by a key.
    """
    node = config.node(bundle.node_id)
    files = bundle.files
    yield WantedFile(config.ca_path, files[AUTHORITY])
    if node.cert == node.key:
        yield WantedFile(node.key, files[CERTIFICATE] + files[KEY], PRIVATE)
        return
    if not (node.key == installed_key and node.cert.exists()) and content_of(node.key) not in (None, files[KEY]):
        raise InstallError(f"{node.key} exists, and nothing shows that it is the key of {node.id}. Move it away.")
    yield WantedFile(node.cert, files[CERTIFICATE])
    yield WantedFile(node.key, files[KEY], PRIVATE)


def revoked_file(bundle: Bundle, config: ClusterConfig) -> WantedFile | None:
    """Return the machine's revocation list merged with the bundle's, or None if neither has one."""
    path = file_places(config, config.node(bundle.node_id))[REVOKED]
    existing = content_of(path)
    bundled = lines_in(bundle.files.get(REVOKED, b""), f"the bundle's {REVOKED}")
    known = set(read_lines_of_list(config.ca_path)) if bundled else set()
    missing = [line for line in bundled if line.strip() and line not in known]
    if not missing:
        return None if existing is None else WantedFile(path, existing)
    merged = with_lines(config.ca_path, missing)
    if len(merged) > REVOKED_BYTES_MAX:
        raise InstallError(f"{path} would exceed {REVOKED_BYTES_MAX:,} bytes. Delete old lines.")
    return WantedFile(path, merged)


def server_key_file(bundle: Bundle, config: ClusterConfig, record: InstallRecord) -> WantedFile | None:
    """Return the gateways' key, or None if the node needs none. A key that is not from a bundle is never replaced."""
    path = file_places(config, config.node(bundle.node_id)).get(SERVER_KEY)
    bundled = bundle.files.get(SERVER_KEY)
    if path is None or bundled is None:
        return None
    with suppress(PermissionError):  # in a dry run
        existing = content_of(path)
        if existing is not None and not record.is_from_bundle(SERVER_KEY, existing):
            if read_key(path) != bundled.decode().strip():
                raise InstallError(f"{path} differs from the bundle's key. If no client needs it, move it away.")
            return WantedFile(path, existing, PRIVATE)
    return WantedFile(path, bundled, PRIVATE)


def replaced_key_file(server_key: WantedFile | None) -> WantedFile | None:
    """Return the file that keeps the gateways' key that `server_key` replaces, or None. It may be the last copy."""
    with suppress(PermissionError):  # in a dry run
        if server_key is not None and content_of(server_key.path) not in (None, server_key.data):
            existing = read_key(server_key.path)
            return WantedFile(KeyFiles(server_key.path).path_of_previous(existing), f"{existing}\n".encode(), PRIVATE)
    return None
