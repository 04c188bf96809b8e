"""Keeps the operator's files in sync with the cluster when a node is added or removed.

A new node gets a [[node]] table in cluster.conf, a certificate and a bundle, which the operator installs on its
machine. A removed node's table is deleted. Otherwise it would block a later restore, because a restored cluster starts
with the nodes in cluster.conf and waits for all of them.
"""

import tomllib
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from raftstore.config import Address, ApiEndpoint, ClusterConfig
from raftstore.config.file import ConfigFile
from raftstore.errors import ConfigError, RaftstoreError
from raftstore.manage.cluster import Cluster
from raftstore.manage.progress import Progress, silent
from raftstore.members import VOTER, WITNESS, Member
from raftstore.members.revoked_names import NOBODY
from raftstore.system.foreign_links import copying
from raftstore.system.shell import shell_command
from raftstore.system.text_files import expanded


def node_table(node_id: str, peer: Address, api: ApiEndpoint, role: str = VOTER, weight: int = 1) -> list[str]:
    """Return the lines of a [[node]] table, omitting default values."""
    lines = ["[[node]]", f'id = "{node_id}"', f'peer = "{peer}"']
    if api.path is None:
        lines.append(f'api = "{api}"')
    if role != VOTER:
        lines.append(f'role = "{role}"')
    if weight != 1 and role != WITNESS:
        lines.append(f"weight = {weight}")
    return lines


def check_new(cluster: Cluster, wanted: Member, public_address: str | None = None) -> None:
    """Raise ConfigError if this new member's table would make cluster.conf invalid.

    No node could start with such a file, so call this before the cluster accepts the member.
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
    """Write a new member's missing files, and return what the operator must do next.

    A second call returns the same. Anything that cannot be written here becomes a step for the operator. `revoked`
    comes from the cluster map, because the name may have been used before.
    """
    # These import a large library that other procedures do not need.
    from raftstore.manage.bundles.writing import offer_bundle, refresh_bundles
    from raftstore.manage.certificates.issuing import after_revocations, certify, read_ca, starts_at_or_after
    from raftstore.transport.certs import revoked_path

    node_id = wanted.node_id
    peer = Address.parse(wanted.address)
    file = cluster.config_path
    config = cluster.config
    steps = []
    if node_id not in config.node_ids:
        lines = _new_table(config, wanted, public_address)
        try:
            _append(file, lines)
        except ConfigError, OSError:
            steps.append("\n       ".join([f"Add this node to {file}:", *lines]))
    cert = config.node(node_id).cert if node_id in config.node_ids else config.tls_dir / f"{node_id}.pem"
    is_certified = starts_at_or_after(cert, revoked[node_id]) if node_id in revoked else cert.exists()
    if not is_certified:
        try:
            config = ClusterConfig.load(file)  # which names the node now
            certify(after_revocations(read_ca(config, progress=progress), revoked), config, node_id)
            is_certified = True
        except RaftstoreError, OSError:
            renewal = shell_command("raftstore cert renew", node_id)
            steps.append(f"On the machine with ca.key, issue its certificate: {renewal}")
    command = offer_bundle(file, node_id) if is_certified else None  # The certificate here may be revoked.
    refresh_bundles(file)  # They contain cluster.conf. Other nodes need not reinstall, because the map informs them.
    if _may_need_bind_keys(config, node_id):
        rebuild = "" if command is None else f", and run: {shell_command('raftstore bundle', node_id)}"
        steps.append(f"If it is behind NAT, set bind and api_bind in its [[node]] table in {file}{rebuild}")
    if command is not None:
        steps.append(f"Install its bundle on its machine: {command}")
    elif peer.is_loopback():
        steps.append(f"Run: raftstore run --node {node_id}")
    else:
        listed = revoked_path(config.ca_path)
        also = f" {listed.name}," if listed.exists() else ""
        steps.append(f"Copy {file.name}, ca.pem,{also} {node_id}.pem and {node_id}.key from here to its machine.")
        steps.append(f"On that machine, run: raftstore run --node {node_id}")
    return "\n".join(["Start it with an empty data directory:", *(f"  {n}. {step}" for n, step in enumerate(steps, 1))])


def _may_need_bind_keys(config: ClusterConfig, node_id: str) -> bool:
    """Return whether only other nodes have `api_bind`. It is not copied, because that could expose this node's API."""
    having = [node.id for node in config.nodes if node.api_bind is not None]
    return bool(having) and node_id not in having


@copying()
def _append(file: Path, lines: list[str]) -> None:
    saved = ConfigFile.read(file).saved
    changed = saved.with_lines(["", *lines])
    ConfigFile(
        changed, str(file)
    )  # This fails if the file lists its nodes in an inline array, which cannot be extended.
    saved.overwrite(expanded(file), changed)


def note_revocation(cluster: Cluster, node_id: str, revoked: Mapping[str, int]) -> None:
    """Copy a removed member's revocation from the cluster map into the file `revoked`, on which commands rely.

    The nodes enforce it even if that fails, and `raftstore config check` then names the missing line.
    """
    from raftstore.transport.certs import add_revoked, read_revoked  # This needs a large library.

    ca_path = cluster.config.ca_path
    with suppress(RaftstoreError, OSError):
        if ca_path.exists() and revoked.get(node_id, 0) > read_revoked(ca_path).get(node_id, 0):
            add_revoked(ca_path, [node_id], datetime.fromtimestamp(revoked[node_id], UTC))


@copying()
def forget(cluster: Cluster, node_id: str) -> str:
    """Delete a removed member's [[node]] table, and report what remains to be done."""
    from raftstore.manage.bundles.writing import refresh_bundles  # This needs a large library.

    file = cluster.config_path
    if node_id not in cluster.config.node_ids:
        return ""
    with suppress(ConfigError, OSError):
        found = ConfigFile.read(file)
        if changed := found.without_node(node_id):
            found.saved.overwrite(expanded(file), changed)
            kept = " Its table is commented out, to keep your comments." if found.has_comments_on(node_id) else ""
            return f"{file} no longer lists {node_id}.{kept} {refresh_bundles(file)}".rstrip()
    return f"Delete its [[node]] table in {file}."


def _api_like_the_others(config: ClusterConfig, peer: Address) -> ApiEndpoint:
    """The new node's API endpoint: a TCP port if the others use one, and otherwise a Unix socket."""
    first = config.nodes[0]
    if first.api.address is None:
        return first.api
    distance = first.api.address.port - first.peer.port
    host = peer.host if first.api.kind == "tcp" else first.api.address.host  # Without TLS it must stay on loopback.
    return first.api._replace(address=Address(host, peer.port + distance))
