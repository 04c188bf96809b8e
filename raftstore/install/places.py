"""Checks the paths in a cluster.conf. The node runs as root, so a bundle must not point it at arbitrary paths."""

import os
from collections.abc import Iterable
from pathlib import Path

from raftstore.config import ClusterConfig, NodeConfig
from raftstore.install.machine import InstallError, Machine
from raftstore.install.record import record_path
from raftstore.manage.bundles.file_format import AUTHORITY, CERTIFICATE, KEY, REVOKED, SERVER_KEY
from raftstore.members import WITNESS
from raftstore.system.shell import quoted
from raftstore.transport.revocations import revoked_path

_OURS = ("var/lib/raftstore", "var/log/raftstore", "run/raftstore")  # besides /etc/raftstore


def file_places(config: ClusterConfig, node: NodeConfig) -> dict[str, Path]:
    """Return where the node reads each member of a bundle, apart from cluster.conf."""
    places = {AUTHORITY: config.ca_path, REVOKED: revoked_path(config.ca_path), CERTIFICATE: node.cert, KEY: node.key}
    if config.wireguard is not None and node.role != WITNESS:
        places[SERVER_KEY] = Path(config.wireguard.key)
    return places


def written_directories(config: ClusterConfig, node: NodeConfig) -> dict[str, Path]:
    """Return the directories into which the node writes, by their keys in cluster.conf."""
    places = {"data_dir": node.data_dir, "audit.dir": node.audit_dir, "audit.archive": config.archive_of(node.id)}
    if config.socket_dir:
        places["socket_dir"] = config.base_dir / config.socket_dir
    return places if node.api.path is None else places | {"api": node.api.path.parent}


def paths_of(config: ClusterConfig, node: NodeConfig) -> dict[str, Path]:
    """Return all paths that the node uses, keyed by their names in messages."""
    return file_places(config, node) | written_directories(config, node)


def check_allowed(config: ClusterConfig, node: NodeConfig, machine: Machine, allowed: Iterable[Path]) -> None:
    """Raise InstallError if a path is outside raftstore's own directories and those that the operator allows."""
    ours = [machine.directory, *(machine.root / name for name in _OURS)]
    homes = [*ours, *allowed]
    for what, path in paths_of(config, node).items():
        if ".." in path.parts:
            raise InstallError(f'{config.source} puts {what} at {path}. Write that path without "..".')
        if not any(map(path.is_relative_to, homes)):
            directory = path.parent if what in file_places(config, node) else path
            raise InstallError(
                f"{config.source} puts {what} at {path}, which is outside {', '.join(map(str, ours))}. If that is "
                f"intended, add --allow-path {quoted(directory)}"
            )


def check_usable(config: ClusterConfig, node: NodeConfig, machine: Machine) -> None:
    """Raise InstallError if the service would not see a path, or if one file would overwrite another."""
    for what, path in paths_of(config, node).items():
        if hidden := machine.hidden_part(path):
            raise InstallError(
                f"{config.source} puts {what} at {path}, but the service cannot see {hidden}. Use a relative path, or "
                "one in /var/lib/raftstore."
            )
    files = file_places(config, node) | {
        "cluster.conf": machine.config_path,
        "the new cluster.conf": offered_path(machine),
        "the record": record_path(machine),
    }
    if node.cert == node.key:  # One file may hold both.
        del files[CERTIFICATE]
    if node.api.path is not None:
        files["the socket"] = node.api.path
    others = files | written_directories(config, node)
    for what, path in files.items():
        for other, place in others.items():
            if other != what and place.is_relative_to(path):
                raise InstallError(f"{config.source} puts both {what} and {other} at {path}. Give each its own path.")


def offered_path(machine: Machine) -> Path:
    """Return where a bundle's cluster.conf is saved if the operator has edited the installed one."""
    return machine.config_path.with_name("cluster.conf.new")


def directories_outside(config: ClusterConfig, node: NodeConfig, machine: Machine) -> list[Path]:
    """Return the directories that the unit must make writable besides /etc/raftstore, omitting nested ones."""
    real = {Path(os.path.realpath(path)) for path in written_directories(config, node).values()}
    home = Path(os.path.realpath(machine.directory))
    return sorted(path for path in real - {home} if not {home, *real}.intersection(path.parents))


def needed_directories(node: NodeConfig) -> list[Path]:
    """Return the real paths of the directories for whose mounts the unit waits. A node can do without its archive."""
    data, audit = (Path(os.path.realpath(path)) for path in (node.data_dir, node.audit_dir))
    return [data] if audit.is_relative_to(data) else [data, audit]
