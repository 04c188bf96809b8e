"""Keeps the operator's files in sync with the cluster when a node's addresses or weight change."""

import json
from contextlib import suppress
from typing import NamedTuple

from raftstore.config import Address, ClusterConfig, NodeConfig
from raftstore.config.file import ConfigFile, with_keys
from raftstore.errors import ConfigError
from raftstore.manage.cluster import Cluster
from raftstore.system.foreign_links import copying
from raftstore.system.shell import shell_command
from raftstore.system.text_files import expanded

Keys = dict[str, str | int | None]  # new values for the [[node]] table of one node. None deletes a key.


class TableChange(NamedTuple):
    """What has to change in the [[node]] table of a node."""

    node: NodeConfig  # after the change
    keys: Keys


def plan_change(
    cluster: Cluster, node_id: str, peer: Address | None, weight: int | None, public_address: str | None = None
) -> TableChange | None:
    """Return what has to change in the node's table, or None if it has none. An empty `public_address` removes it.

    Raises ConfigError if the change would make cluster.conf invalid. No node could start with such a file, so call this
    before the cluster commits the change.
    """
    if node_id not in cluster.config.node_ids:
        return None
    node = cluster.config.node(node_id)
    values = ConfigFile.read(cluster.config_path).values
    table = next(table for table in values["node"] if table["id"] == node_id)
    keys = {} if peer is None else _address_keys(node, peer, has_bind="bind" in table)
    if weight is not None and weight != node.weight:
        keys["weight"] = weight
    if public_address is not None and public_address != str(node.public_address or ""):
        keys["public_address"] = public_address or None
    values["node"] = [with_keys(table, keys) if other is table else other for other in values["node"]]
    config = ClusterConfig.from_dict(values, base_dir=cluster.config.base_dir, source=cluster.config.source)
    return TableChange(config.node(node_id), keys)


@copying()
def write_change(cluster: Cluster, change: TableChange | None) -> str:
    """Write the values into the node's table, and report that, or what remains to be done."""
    from raftstore.manage.bundles.writing import refresh_bundles  # This needs a large library.

    if change is None or not change.keys:
        return ""
    file = cluster.config_path
    lines = ", ".join(
        f"no {key}" if value is None else f"{key} = {json.dumps(value)}" for key, value in change.keys.items()
    )
    with suppress(ConfigError, OSError):  # The file may be managed by someone else.
        found = ConfigFile.read(file)
        if changed := found.with_node_keys(change.node.id, change.keys):
            found.saved.overwrite(expanded(file), changed)
            return f"{file} is updated too: {lines}. {refresh_bundles(file)}".rstrip()
    return f"Write this into its [[node]] table in {file}: {lines}."


def steps_to_move(cluster: Cluster, node_id: str, peer: Address, change: TableChange | None) -> str:
    """Return the steps that the operator must take to run the node at its new address."""
    # These need a large library.
    from raftstore.manage.bundles.writing import bundle_path
    from raftstore.manage.certificates.issuing import missing_hosts

    steps = []
    files = cluster.config_path.name
    if change is None:
        steps.append(f"Change peer and api of {node_id} in a {files} that names it.")
    if change is None or missing_hosts(change.node):
        renewal = shell_command("raftstore cert renew", node_id)
        steps.append(f"On the machine with ca.key, issue a certificate for the new address: {renewal}")
        files += f", {node_id}.pem and {node_id}.key"
    if not peer.is_loopback():
        bundle = bundle_path(cluster.config, node_id)
        also = f" Or give {bundle} to `raftstore install` there." if expanded(bundle).exists() else ""
        steps.append(f"Copy {files} to its machine.{also}")
    steps.append(f"Restart {node_id}.")
    return "\n".join(["To finish the move:", *(f"  {n}. {step}" for n, step in enumerate(steps, 1))])


def _address_keys(node: NodeConfig, peer: Address, *, has_bind: bool) -> Keys:
    """Return the new `peer`, and also `bind`, `api` and `api_bind` where they matched the old one."""
    old = node.peer
    if peer == old:
        return {}
    keys: Keys = {"peer": str(peer)}
    if has_bind:
        host = peer.host if node.bind.host == old.host else node.bind.host
        port = peer.port if node.bind.port == old.port else node.bind.port
        if Address(host, port) != node.bind:
            keys["bind"] = str(Address(host, port))
    api = node.api
    has_moved = old.host != peer.host
    if has_moved and api.kind == "tcp" and api.address is not None and api.address.host == old.host:
        keys["api"] = str(api._replace(address=api.address._replace(host=peer.host)))
    if has_moved and node.api_bind is not None and node.api_bind.host == old.host:
        keys["api_bind"] = str(node.api_bind._replace(host=peer.host))
    return keys
