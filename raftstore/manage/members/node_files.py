"""Keeps the files on the operator's machine in step with the cluster when a node comes or goes.

A new node gets a [[node]] table in cluster.conf, a certificate and a bundle, which the operator installs on its
machine. The table of a removed node goes. It would do harm if somebody restored a backup later, because a restored
cluster begins with the nodes of cluster.conf and waits for all of them.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from raftstore.config import Address, ApiEndpoint, ClusterConfig
from raftstore.config.file import ConfigFile
from raftstore.errors import ConfigError, RaftstoreError
from raftstore.manage.cluster import Cluster
from raftstore.manage.progress import Progress, silent
from raftstore.members import VOTER, WITNESS, Member
from raftstore.members.revoked_names import NOBODY
from raftstore.system.shell import shell_command
from raftstore.system.text_files import expanded


def node_table(node_id: str, peer: Address, api: ApiEndpoint, role: str = VOTER, weight: int = 1) -> list[str]:
    """Return the lines of a [[node]] table. The defaults are left out."""
    lines = ["[[node]]", f'id = "{node_id}"', f'peer = "{peer}"']
    if api.path is None:
        lines.append(f'api = "{api}"')
    if role != VOTER:
        lines.append(f'role = "{role}"')
    if weight != 1 and role != WITNESS:
        lines.append(f"weight = {weight}")
    return lines


def check_new(cluster: Cluster, wanted: Member, public_address: str | None = None) -> None:
    """Raise ConfigError if cluster.conf would be wrong with the table of this new member.

    No node could start with such a file, so ask this before the cluster takes the member.
    """
    if wanted.node_id not in cluster.config.node_ids:
        values = ConfigFile.read(cluster.config_path).values
        values["node"] += tomllib.loads("\n".join(_new_table(cluster.config, wanted, public_address)))["node"]
        ClusterConfig.from_dict(values, base_dir=cluster.config.base_dir, source=cluster.config.source)


def _new_table(config: ClusterConfig, wanted: Member, public_address: str | None) -> list[str]:
    peer = Address.parse(wanted.address)
    lines = node_table(wanted.node_id, peer, _api_like_the_others(config, peer), wanted.role, wanted.weight)
    return lines if public_address is None else [*lines, f'public_address = "{public_address}"']


def prepare(
    cluster: Cluster,
    wanted: Member,
    *,
    revoked: Mapping[str, int] = NOBODY,
    progress: Progress = silent,
    public_address: str | None = None,
) -> str:
    """Write the files of a new member that are missing, and return what the operator has to do next.

    A second call returns the same. What cannot be written here becomes a step for the operator. `revoked` is that of
    the cluster map, because the name may have been used before.
    """
    # These need a large library, and other procedures do not.
    from raftstore.manage.bundles.writing import offer_bundle, refresh_bundles
    from raftstore.manage.certificates.issuing import after_revocations, certify, read_ca
    from raftstore.store.transport.certs import revoked_path

    node_id = wanted.node_id
    peer = Address.parse(wanted.address)
    file = cluster.config_path
    config = cluster.config
    steps = []
    if node_id not in config.node_ids:
        lines = _new_table(config, wanted, public_address)
        try:
            _append(file, lines)
        except (ConfigError, OSError):
            steps.append("\n       ".join([f"Add this node to {file}:", *lines]))
    if not (config.tls_dir / f"{node_id}.pem").exists():
        try:
            config = ClusterConfig.load(file)  # which names the node now
            certify(after_revocations(read_ca(config, progress=progress), revoked), config, node_id)
        except (RaftstoreError, OSError):
            renewal = shell_command("raftstore cert renew", node_id)
            steps.append(f"Make its certificate, where ca.key is: {renewal}")
    command = offer_bundle(file, node_id)
    refresh_bundles(file)  # They hold cluster.conf. The others need not install them, because the map tells them.
    if command is not None:
        steps.append(f"Install its bundle on its machine: {command}")
    elif peer.is_loopback():
        steps.append(f"Type: raftstore run --node {node_id}")
    else:
        listed = revoked_path(config.ca_path)
        also = f" {listed.name}," if listed.exists() else ""
        steps.append(f"Copy {file.name}, ca.pem,{also} {node_id}.pem and {node_id}.key from here to its machine.")
        steps.append(f"Type there: raftstore run --node {node_id}")
    return "\n".join(["Start it with an empty data directory:", *(f"  {n}. {step}" for n, step in enumerate(steps, 1))])


def _append(file: Path, lines: list[str]) -> None:
    saved = ConfigFile.read(file).saved
    changed = saved.with_lines(["", *lines])
    ConfigFile(changed, str(file))  # This fails if the file has its nodes in one list, to which no table can add.
    saved.overwrite(expanded(file), changed)


def forget(cluster: Cluster, node_id: str) -> str:
    """Delete the [[node]] table of a removed member, and say what is left to do about it."""
    from raftstore.manage.bundles.writing import refresh_bundles  # This needs a large library.

    file = cluster.config_path
    if node_id not in cluster.config.node_ids:
        return ""
    with suppress(ConfigError, OSError):
        found = ConfigFile.read(file)
        if changed := found.without_node(node_id):
            found.saved.overwrite(expanded(file), changed)
            kept = " Its table is commented out, to keep your comments." if found.has_comments_on(node_id) else ""
            return f"{file} does not name {node_id} any more.{kept} {refresh_bundles(file)}".rstrip()
    return f"Delete its [[node]] table in {file}."


def _api_like_the_others(config: ClusterConfig, peer: Address) -> ApiEndpoint:
    """Where the API of the new node is: on a TCP port if the others have one, and otherwise on a Unix socket."""
    first = config.nodes[0]
    if first.api.address is None:
        return first.api
    distance = first.api.address.port - first.peer.port
    host = peer.host if first.api.kind == "tcp" else first.api.address.host  # Without TLS it must stay on loopback.
    return first.api._replace(address=Address(host, peer.port + distance))
