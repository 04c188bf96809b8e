"""The files with the gateways' private keys, on the machine where the key is rotated.

| file | holds |
|---|---|
| `server.key` | the current key |
| `server.key.new` | the next key, until the clients' entries, `server.key` and the bundles have it |
| `server.key.former-DIGEST` | a replaced key |

A replaced key is kept, because backups hold preshared keys that were sealed with it.
"""

import fcntl
import glob
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raftstore.manage.errors import RefusedError
from raftstore.system.atomic_files import write_atomically
from raftstore.system.foreign_links import copying, real_path, remove_file
from raftstore.wireguard.clients.keys import public_key, read_key
from raftstore.wireguard.shared_settings import digest


class KeyFiles:
    """`server.key` at this path, and the files next to it."""

    def __init__(self, path: Path) -> None:
        self.current = path
        self.new = path.with_name(f"{path.name}.new")
        self._previous_prefix = f"{path.name}.former-"

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Lock out a second rotation, which could replace a new key that has already been used for sealing."""
        descriptor = os.open(self.current.parent, os.O_RDONLY)
        try:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise RefusedError(f"another command is rotating {self.current}. Wait for it to finish.") from None
            yield
        finally:
            os.close(descriptor)

    @copying()
    def all_keys(self) -> dict[str, str]:
        """Return the private keys of all files by their public keys."""
        replaced = sorted(self.current.parent.glob(f"{glob.escape(self._previous_prefix)}*"))
        paths = (self.current, *replaced, *([self.new] if self.new.exists() else []))
        return {public_key(key): key for key in map(read_key, paths)}

    def keep_new(self, key: str) -> None:
        """Store the next key durably. Only then may anything be sealed with it."""
        _write(self.new, key)

    @copying()
    def replace_current(self, key: str) -> None:
        """Save the current key in its own file, and then write this key to `server.key`."""
        previous = read_key(self.current)
        if previous != key:
            _write(self.path_of_previous(previous), previous)
            _write(real_path(self.current), key)  # Keep a symlink intact.

    def path_of_previous(self, key: str) -> Path:
        """Return the file that keeps this private key once it has been replaced."""
        return self.current.with_name(self._previous_prefix + digest(public_key(key)))

    def forget_new(self) -> None:
        """Finish the rotation, once `server.key` and the bundles hold the new key."""
        remove_file(self.new)


def _write(path: Path, key: str) -> None:
    write_atomically(path, f"{key}\n".encode(), 0o600)
