"""Puts a new installation's data into /var/lib/raftstore, so that restoring /etc cannot bring back an old Raft log.

/etc/raftstore/data becomes a symlink. So data_dir is the same on all machines, regardless of when each was installed,
and an earlier release finds the data after a rollback.
"""

import os
from dataclasses import replace
from pathlib import Path

from raftstore.config import ClusterConfig, NodeConfig
from raftstore.install.machine import Machine
from raftstore.system.disk import OsDisk
from raftstore.system.steps import PlannedStep


def is_needed(node: NodeConfig, machine: Machine) -> bool:
    """Return whether the node's data would be in /etc/raftstore/data, and nothing is there yet."""
    link = _link(machine)
    return node.data_dir.parent == link != machine.state_directory and not os.path.lexists(link)


def as_linked(config: ClusterConfig, machine: Machine) -> ClusterConfig:
    """Return the configuration with paths as the symlink will resolve them, for checks that run before it exists."""
    link = _link(machine)

    def follow(path: Path) -> Path:
        return machine.state_directory / path.relative_to(link) if path.is_relative_to(link) else path

    nodes = (replace(node, data_dir=follow(node.data_dir), audit_dir=follow(node.audit_dir)) for node in config.nodes)
    storage = replace(config.storage, data_dir=str(follow(config.base_dir / config.storage.data_dir)))
    return replace(config, nodes=tuple(nodes), storage=storage)


def step(machine: Machine) -> PlannedStep:
    """Return the step that creates the symlink. It is synced, because without it the node would start empty in /etc."""

    def make() -> None:
        _link(machine).symlink_to(machine.state_directory)
        OsDisk().sync_dir(str(machine.directory))

    return PlannedStep(f"link {_link(machine)} to {machine.state_directory}", make)


def _link(machine: Machine) -> Path:
    return machine.directory / "data"
