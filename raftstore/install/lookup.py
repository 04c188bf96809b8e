"""Finds the node that `install` has put on this machine, for commands that work on a node's own data.

Operators run commands in the directory of `init`, because the operator's key is there. The same relative `data_dir`
resolves differently from there than from /etc/raftstore.
"""

from pathlib import Path
from typing import NamedTuple

from raftstore.config import ClusterConfig
from raftstore.errors import RaftstoreError
from raftstore.install.machine import Machine
from raftstore.install.occupant import share_authority
from raftstore.install.record import read_record


class InstalledNode(NamedTuple):
    """The node of this machine."""

    node_id: str
    config_path: Path
    data_dir: Path
    service: str | None  # the name of its systemd service, or None after `uninstall`
    announce: str | None = None  # its program for --announce


def installed_node(config: ClusterConfig, node_id: str | None = None) -> InstalledNode | None:
    """Return the node of this machine if it belongs to the cluster of `config`, and is `node_id` if that is given.

    Many clusters have the default name, so their certificate authorities are compared too. A node whose files this user
    cannot read counts as not installed.
    """
    machine = Machine()
    try:
        record = read_record(machine)
        if record is None or record.cluster != config.cluster or node_id not in (None, record.node_id):
            return None
        installed = ClusterConfig.load(machine.config_path)
        if not share_authority(installed, config):
            return None
        service = f"raftstore@{record.node_id}" if machine.unit_path.exists() else None
        data_dir = installed.node(record.node_id).data_dir
        return InstalledNode(record.node_id, machine.config_path, data_dir, service, record.options.announce)
    except OSError, RaftstoreError:
        return None
