"""`unpack` puts the files of a bundle into a directory, for a program that embeds its node."""

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from raftstore.install.installing import Installed, install
from raftstore.install.machine import InstallError, Machine, locked
from raftstore.manage.bundles.file_format import Bundle
from raftstore.manage.progress import Progress, silent
from raftstore.system.directories import make_directory
from raftstore.system.text_files import expanded
from raftstore.system.users import user_name


@dataclass(frozen=True)
class _OwnDirectory(Machine):
    """A machine on which everything goes into one directory of the calling user, and there is no service."""

    path: Path = Path()

    @property
    def directory(self) -> Path:
        return self.path

    @property
    def state_directory(self) -> Path:
        return self.path / "data"

    @property
    def has_systemd(self) -> bool:
        return False

    @contextmanager
    def changing(self, command: str, *, dry_run: bool, needs_systemd: bool = True) -> Iterator[None]:
        if not dry_run:
            make_directory(self.path, 0o700)
        with locked(self.path, f"Another command is unpacking a bundle into {self.path}. Wait for it to finish."):
            yield


def unpack(
    bundle: Bundle,
    directory: str | Path,
    machine: Machine | None = None,
    *,
    allowed: Iterable[Path] = (),
    allow_older: bool = False,
    interface: str | None = None,
    dry_run: bool = False,
    progress: Progress = silent,
) -> Installed:
    """Put the files of a bundle into a directory, which also gets the node's data. Call this as the program's user.

    It starts nothing and writes no unit. Otherwise it is like `install`: a newer bundle updates the files, edits are
    kept, and the files of another cluster or node are refused. Raises InstallError, BundleError or ConfigError.
    """
    path = expanded(directory).absolute()
    if ".." in path.parts:  # `install` would take it for a bundle's attempt to leave its directory.
        path = path.resolve()
    own = _OwnDirectory(root=(machine or Machine()).root, owner=os.geteuid(), path=path)
    _check_owner(path)
    _check_no_service(own, bundle.node_id)
    installed = install(
        bundle,
        own,
        allowed=allowed,
        allow_older=allow_older,
        interface=interface,
        start=False,
        dry_run=dry_run,
        progress=progress,
    )
    next_steps = f"Start your program with {own.config_path} and the node id {bundle.node_id}."
    return replace(installed, next_steps="" if dry_run else next_steps)


def _check_owner(path: Path) -> None:
    """The keys are readable only by their owner, so files that root unpacks would be useless to the program."""
    if path.exists() and not path.is_dir():
        raise InstallError(f"{path} is not a directory.")
    if path.exists() and (owner := path.stat().st_uid) != os.geteuid():
        raise InstallError(f"{path} belongs to {user_name(owner)}. Run this as the user who runs the program.")


def _check_no_service(machine: Machine, node_id: str) -> None:
    service = f"raftstore@{node_id}"
    if any(machine.unit_path.parent.glob(f"*.wants/{service}.service")):
        raise InstallError(
            f"The service {service} runs this node, and a program must not run a second one with its id. To replace "
            "that service, run `raftstore uninstall` first."
        )
