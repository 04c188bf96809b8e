"""The machine on which a node is installed: its directories, its Python, and the privileges needed to change it."""

import fcntl
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from raftstore import deploy
from raftstore.config import NodeConfig
from raftstore.manage.errors import ProcedureError
from raftstore.system import programs
from raftstore.wireguard.kernel import state as kernel

# What ProtectHome and PrivateTmp of the unit hide from the node.
_HIDDEN = ("home", "root", "run/user", "tmp", "var/tmp")


class InstallError(ProcedureError):
    """The node cannot be installed or removed. The message says why, and what to do."""


@dataclass(frozen=True)
class Machine:
    """This machine. A test gives it another root directory, and a stand-in for `systemctl` and `journalctl`."""

    root: Path = Path("/")
    owner: int = 0  # of the files. Only this user may install.
    python: Path = Path(sys.executable)
    libraries: tuple[Path, ...] = (Path(sys.prefix), Path(sys.base_prefix), Path(__file__).parents[1])
    bpffs: str = "/sys/fs/bpf"
    run: Callable[..., str] = programs.run
    links: Callable[[], Mapping[str, kernel.Link]] = kernel.links

    @property
    def directory(self) -> Path:
        """Where the files of the node are."""
        return self.root / "etc/raftstore"

    @property
    def state_directory(self) -> Path:
        """Where a new installation keeps its data."""
        return self.root / "var/lib/raftstore"

    @property
    def config_path(self) -> Path:
        """The node's cluster.conf."""
        return self.directory / "cluster.conf"

    @property
    def unit_path(self) -> Path:
        """The file of the systemd unit."""
        return self.root / "etc/systemd/system" / deploy.UNIT

    @property
    def has_systemd(self) -> bool:
        """Whether systemd has booted the machine. `sd_booted` uses the same test."""
        return (self.root / "run/systemd/system").is_dir()

    def hidden_part(self, path: Path) -> Path | None:
        """Return the parent directory of this path that the unit's sandbox hides from the node, or None."""
        hidden = (self.root / name for name in _HIDDEN if self.has_systemd)
        ways = (path, Path(os.path.realpath(path)))
        return next((place for place in hidden if any(way.is_relative_to(place) for way in ways)), None)

    @contextmanager
    def changing(self, command: str, *, dry_run: bool, needs_systemd: bool = True) -> Iterator[None]:
        """Raise InstallError unless this process may change the machine, and lock out other such commands."""
        if needs_systemd and not self.has_systemd:
            raise InstallError(
                f"systemd is not running on this machine, and `raftstore {command}` needs it. "
                '"Deployment" in the manual shows how to run a node by hand.'
            )
        if dry_run:
            yield
            return
        if os.geteuid() != self.owner:
            raise InstallError(f"`raftstore {command}` needs root privileges. Use sudo, or preview with --dry-run.")
        lock = self.unit_path.parent if self.has_systemd else self.directory.parent
        with locked(lock, "Another `raftstore install` or `uninstall` is running. Wait for it to finish."):
            yield


def no_node_running(node: NodeConfig) -> AbstractContextManager[None]:
    """Raise InstallError if a process uses the node's data directory. Otherwise hold its lock."""
    lock = node.data_dir / "lock"
    return locked(lock, f"{node.id} is running outside its service. Stop that process first. Its PID is in {lock}.")


@contextmanager
def locked(path: Path, problem: str) -> Iterator[None]:
    """Hold the lock of a file or directory, if there is one. Raises InstallError if another process holds it."""
    with ExitStack() as stack:
        if os.access(path, os.R_OK):
            descriptor = os.open(path, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise InstallError(problem) from None
        yield
