"""Checks that the user who runs a node can use all its files, which a command under `sudo` or a copy may have taken."""

import itertools
import os
import pwd
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from raftstore.config import ClusterConfig, NodeConfig
from raftstore.doctor.report import Check, Verdict
from raftstore.members import WITNESS
from raftstore.system.file_owners import FileOwner, chown_command
from raftstore.system.users import groups_of, user_name
from raftstore.transport.revocations import revoked_path

FILES_MAX = 10_000  # `doctor` checks the owner of this many files in a node's directory, and skips the rest.


def check_owners(config: ClusterConfig, node: NodeConfig) -> Iterator[Check]:
    """Report the files that the node's user cannot use. No setting names that user, so its files must tell.

    It is a problem if that user runs the check and owns the key or the data. Otherwise the user is only a guess.
    """
    if _runs_as_root(config, node):
        return
    own = _owners(node.data_dir, node.key)
    uid = next((uid for uid in (*own, *_owners(Path(config.source))) if uid != 0), None)
    if uid is None or os.geteuid() not in (0, uid):
        return
    groups = groups_of(uid)
    taken: dict[Path, str] = {}
    for top, needs in _needs(config, node).items():
        for path in itertools.islice(_tree(top), FILES_MAX):
            with suppress(OSError):  # A running node deletes files, and a closed directory hides them.
                found = path.stat()
                if found.st_uid != uid and not _grants(found, groups, needs):
                    taken.setdefault(top, f"{path} belongs to {user_name(found.st_uid)}")
    if taken:
        user = user_name(uid)
        verdict = Verdict.PROBLEM if os.geteuid() == uid and uid in own else Verdict.WARNING
        detail = f"{node.id} cannot run as {user}, who owns its other files: {', '.join(taken.values())}"
        yield Check("owner", verdict, detail, f"If it runs as {user}, run as root: {chown_command(uid, *taken)}")


def user_of(config: ClusterConfig, node: NodeConfig) -> FileOwner | None:
    """Return the user who owns the node's data or else its key, with that user's group. None stands for root."""
    if _runs_as_root(config, node):
        return None
    for path in (node.data_dir, node.key):
        if os.path.exists(path) and (owner := FileOwner.of(os.stat(path))).uid != 0:
            with suppress(KeyError):  # In a container, the user may have no entry.
                return owner._replace(gid=pwd.getpwuid(owner.uid).pw_gid)
            return owner
    return None


def _runs_as_root(config: ClusterConfig, node: NodeConfig) -> bool:
    return config.wireguard is not None and node.role != WITNESS


def _needs(config: ClusterConfig, node: NodeConfig) -> dict[Path, int]:
    """Return the node's files and directories, each with the access that it needs."""
    needs = dict.fromkeys((config.ca_path, revoked_path(config.ca_path), node.cert, node.key), os.R_OK)
    needs[node.data_dir] = os.R_OK | os.W_OK
    if not node.audit_dir.is_relative_to(node.data_dir):
        needs[node.audit_dir] = os.R_OK | os.W_OK
    return needs


def _owners(*paths: Path) -> list[int]:
    return [os.stat(path).st_uid for path in paths if os.path.exists(path)]


def _tree(top: Path) -> Iterator[Path]:
    yield top
    for directory, directories, files in os.walk(top):
        directories[:] = [name for name in directories if name != "lost+found"]  # `top` may be a mount point.
        yield from (Path(directory, name) for name in sorted([*directories, *files]))


def _grants(found: os.stat_result, groups: set[int], needs: int) -> bool:
    """Whether the mode gives this access to a user who is not the owner."""
    if stat.S_ISDIR(found.st_mode):
        needs |= os.X_OK
    granted = found.st_mode >> 3 if found.st_gid in groups else found.st_mode
    return granted & needs == needs
