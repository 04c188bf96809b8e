"""Points commands that work on a node's data directory at the node installed on this machine."""

from dataclasses import replace
from pathlib import Path

from raftstore.cli.output import print_progress
from raftstore.cli.target import Target
from raftstore.install.lookup import installed_node
from raftstore.manage.backup.saving import nodes_with_data


def with_own_data(target: Target) -> Target:
    """Return the target, switched to the installed node's cluster.conf if its own data directories are empty."""
    installed = None if nodes_with_data(target) else installed_node(target.config, target.node_id)
    if installed is None or installed.data_dir.resolve() == _data_dirs(target).get(installed.node_id):
        return target
    print_progress(f"{installed.node_id} is installed on this machine, so {installed.config_path} is used.")
    return replace(target, config_path=installed.config_path)


def service_of(target: Target) -> str | None:
    """Return the systemd service that runs the node `--node` on the data directory that the target names, or None."""
    installed = installed_node(target.config, target.node_id)
    if installed is None or installed.data_dir.resolve() != _data_dirs(target).get(installed.node_id):
        return None
    return installed.service


def _data_dirs(target: Target) -> dict[str, Path]:
    return {node.id: node.data_dir.resolve() for node in target.nodes}
