"""Writes the files of a new cluster: cluster.conf, the private CA, certificates, the gateways' key and bundles."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Any, NamedTuple

from raftstore.config import Address, ClusterConfig, WireguardTable
from raftstore.config.clashes import clashes_in
from raftstore.config.tables import AUTO
from raftstore.config.timings import GATEWAY_DEFAULT, TIMINGS, Timing
from raftstore.errors import ConfigError
from raftstore.manage.bundles.writing import ENDING, write_bundle
from raftstore.manage.certificates.issuing import certify
from raftstore.manage.cluster import OPERATOR
from raftstore.manage.errors import ProcedureError
from raftstore.manage.members.node_files import node_table
from raftstore.manage.progress import Progress, silent
from raftstore.manage.starting import has_own_machine
from raftstore.manage.wireguard.old_server import Host, check_is_enough, table_for
from raftstore.members import WITNESS
from raftstore.store.storage.marks import StartMark, is_unused, write_start_mark
from raftstore.store.storage.owned_disk import OwnedDisk
from raftstore.store.transport.certs import create_ca
from raftstore.system.atomic_files import WantedFile, write_together
from raftstore.system.foreign_links import real_path, remove_file
from raftstore.wireguard.clients.keys import new_key, public_key
from raftstore.wireguard.server_files.model import Server

CONFIG_NAME = "cluster.conf"
CA_NAME = "ca"
API_PORT_OFFSET = 100  # on several hosts, the offset of a node's API port from its peer port

_GATEWAY_KEYS = {  # in their order in the file, each with its comment
    "mode": "how packets reach the gateways: shared, floating or balanced",
    "address": "the virtual IP that clients connect to",
    "port": "the UDP port that clients connect to",
    "endpoint": "the public host and port, for clients' files",
    "health_port": "serves GET /readyz for load balancers",
    "health_address": "an inner host that a healthy gateway can ping",
    "device": "the WireGuard device that the gateway creates. The name must be unused.",
    "outer": "the interface that clients reach",
    "inner": "the internal interface",
    "mtu": "of the WireGuard device",
    "clients": "the ranges from which clients get their addresses",
    "tunnel_addresses": "the gateways' own addresses in the tunnel",
    "networks": "what clients reach besides each other",
    "dns": "for the configurations of new clients",
    "masquerade": "NAT for traffic from the tunnel",
}
_ALWAYS_WRITTEN = ("outer", "inner", "networks")  # even at their defaults, because operators must review them


class NewCluster(NamedTuple):
    """What `create_cluster` has written."""

    config: ClusterConfig
    is_marked: bool  # whether the data directories have start marks, so the cluster bootstraps itself


def create_cluster(
    directory: Path,
    *,
    cluster: str,
    strategy: str,
    nodes: Sequence[Mapping[str, Any]],
    wireguard: Mapping[str, Any] | None = None,
    private_key: str | None = None,
    old_server: Server | None = None,
    timing: Timing | None = None,
    progress: Progress = silent,
    worker_group: str = "",
) -> NewCluster:
    """Check everything, and then write the files into the directory: all or none. No file is overwritten.

    `nodes` are the [[node]] tables. `wireguard` has keys of [wireguard], and `private_key` is the gateways' key.
    Anything that these two omit comes from `old_server`, if the gateways replace one. Without `timing`, gateways get
    their default timing, and other nodes get each key's default. `worker_group` is written only if it is given.
    """
    plan: dict[str, Any] = {"cluster": cluster, "strategy": strategy, "worker_group": worker_group, "node": list(nodes)}
    config = _config_of(plan, directory)
    if old_server is not None:
        given = wireguard or {}
        private_key = _key_for(old_server, private_key)
        check_is_enough(old_server, given, has_key=private_key is not None)
        wireguard = table_for(old_server, given, _addresses_in_use(config, given), progress)
    if wireguard is not None:
        plan["wireguard"] = dict(wireguard)
        timing = timing or GATEWAY_DEFAULT
    if timing is not None:
        config = _config_of(plan | {"timing": timing.keys}, directory)
    config.check_founding()
    for clash in clashes_in(config.wireguard, config.nodes):
        if not clash.may_be_meant:
            raise ConfigError(str(clash))
        progress(f"Warning: {clash}")
    for existing in _cluster_files_in(directory):
        raise ProcedureError(f"{existing} already exists. Choose another directory, or move the file away.")
    _write(directory, config, timing, private_key)
    return NewCluster(config, _is_on_one_machine(config) and not config.is_sticky and _leave_marks(config, progress))


def node_tables(serving: int, hosts: Sequence[str], witness: str | None, base_port: int) -> list[dict[str, Any]]:
    """Return the [[node]] table of each node. `hosts` has one host for all serving nodes, or one for each.

    Nodes on one host have different ports. On several hosts each node has a TCP port for its API too, because a Unix
    socket is not reachable from another host.
    """
    spread = list(hosts) if len(hosts) > 1 else list(hosts) * serving
    tables: list[dict[str, Any]] = [{"id": f"vpn-{i}"} for i in range(1, serving + 1)]
    if witness is not None:
        spread.append(witness)
        tables.append({"id": "witness", "role": WITNESS})
    for i, (table, host) in enumerate(zip(tables, spread, strict=True)):
        port = base_port + spread[:i].count(host)
        table["peer"] = str(Address(host, port))
        if len(set(spread)) > 1:
            table["api"] = f"tcp:{Address(host, port + API_PORT_OFFSET)}"
    return tables


def is_on_loopback(config: ClusterConfig) -> bool:
    """Return whether the nodes can only run on this machine."""
    return all(node.peer.is_loopback() for node in config.nodes)


def _is_on_one_machine(config: ClusterConfig) -> bool:
    return is_on_loopback(config) or len({node.peer.host for node in config.nodes}) == 1


def _config_of(plan: Mapping[str, Any], directory: Path) -> ClusterConfig:
    return ClusterConfig.from_dict(plan, base_dir=directory, source=str(directory / CONFIG_NAME))


def _key_for(server: Server, given: str | None) -> str | None:
    if given and server.private_key and public_key(given) != public_key(server.private_key):
        raise ConfigError(f"{server.source} has a different private key than --key. Its clients expect the file's key.")
    return server.private_key or given


def _addresses_in_use(config: ClusterConfig, given: Mapping[str, Any]) -> set[Host]:
    used = {ip for node in config.nodes if (ip := node.peer.ip)}
    with suppress(ValueError):  # An invalid address is reported when the whole table is checked.
        used.add(ip_address(given.get("address", "")))
    return used


def _cluster_files_in(directory: Path) -> list[Path]:
    return [path for pattern in (CONFIG_NAME, "*.pem", "*.key", f"*{ENDING}") for path in directory.glob(pattern)]


def _write(directory: Path, config: ClusterConfig, timing: Timing | None, private_key: str | None) -> None:
    """Write all files, or remove them again so that the command can be repeated. No node uses them yet.

    The CA comes first, so that only one of two concurrent commands goes on. cluster.conf follows the keys, so that even
    after SIGKILL a directory with a cluster.conf lacks at most its bundles.
    """
    real_path(directory).mkdir(parents=True, exist_ok=True)
    ca = create_ca(config.cluster)
    ca.write(config.ca_path, config.ca_path.with_suffix(".key"), for_node=True)
    try:
        for name in (*config.node_ids, OPERATOR):
            certify(ca, config, name)
        files = [WantedFile(directory / CONFIG_NAME, _text_of(config, timing).encode(), 0o666)]
        if config.wireguard is not None:
            files.insert(0, WantedFile(Path(config.wireguard.key), f"{private_key or new_key()}\n".encode(), 0o600))
        write_together(files, overwrite=False, apply_umask=True)
        for node_id in config.node_ids:
            if has_own_machine(config, node_id):
                write_bundle(directory / CONFIG_NAME, node_id)
    except BaseException:  # also Ctrl-C
        _remove_own_files(directory, config)
        raise


def _remove_own_files(directory: Path, config: ClusterConfig) -> None:
    stems = (CA_NAME, OPERATOR, *config.node_ids)
    for path in _cluster_files_in(directory):
        is_server_key = config.wireguard is not None and path.name == Path(config.wireguard.key).name
        if path.name == CONFIG_NAME or path.stem in stems or is_server_key:
            remove_file(path)


def _leave_marks(config: ClusterConfig, progress: Progress) -> bool:
    """Mark all data directories, so that the cluster bootstraps itself. Returns False if that is not possible."""
    disk = OwnedDisk()
    nodes = tuple(sorted(config.node_ids))
    try:
        used = [node.data_dir for node in config.nodes if not is_unused(disk, str(node.data_dir))]
        if used:
            progress(f"{used[0]} is not empty. A new cluster needs empty data directories.")
            return False
        for node in config.nodes:
            write_start_mark(disk, str(node.data_dir), StartMark(node.id, nodes))
    except OSError as problem:
        progress(f"The cluster will not bootstrap itself, because a data directory is unusable: {problem}")
        return False
    return True


def _text_of(config: ClusterConfig, timing: Timing | None) -> str:
    lines = [
        "# The cluster is bootstrapped from this file. Change it later with `raftstore member` and `config set`.",
        "# All other keys have defaults. `raftstore example cluster.conf.example` explains every key.",
        "# After each change, run: raftstore config check",
        "",
        f'cluster = "{config.cluster}"',
        "",
        "# Who decides which node owns a session. Choose before the first start.",
        '# "shared": all nodes together. "sticky": the node that created the session.',
        f'strategy = "{config.strategy}"',
    ]
    if config.wireguard is not None:
        lines += ["", "# If a gateway fails, the others take over its clients automatically.", 'takeover = "auto"']
    if config.worker_group:
        lines += ["", "# Members of this group may be workers. They open run-workers/ID.sock."]
        lines.append(f'worker_group = "{config.worker_group}"')
    if timing is not None:
        lines += ["", *_timing_lines(timing)]
    if config.wireguard is not None:
        lines += ["", "[wireguard]", *_gateway_lines(config.wireguard)]
    for node in config.nodes:
        lines += ["", *node_table(node.id, node.peer, node.api, node.role)]
    return "\n".join(lines) + "\n"


def _timing_lines(timing: Timing) -> list[str]:
    return [
        f'# The timing "{timing.name}", for {timing.purpose}.',
        "# If a node loses power, its clients wait for one short lease. A new client waits for lease_ttl_ms.",
        f"# To change it in a running cluster: raftstore config set timing {'|'.join(TIMINGS)}",
        "[timing]",
        *(f"{key} = {value}" for key, value in timing.keys.items()),
    ]


def _gateway_lines(gateways: WireguardTable) -> Iterator[str]:
    defaults = WireguardTable()
    for key, comment in _GATEWAY_KEYS.items():
        value = getattr(gateways, key)
        if key in ("outer", "inner") and value == AUTO:
            yield f'{key} = "{AUTO}"  # {comment}. `raftstore install` fills in the name.'
            continue
        line = f"{key} = {json.dumps(value)}  # {comment}"
        if value != getattr(defaults, key) or key in _ALWAYS_WRITTEN:
            yield line
        elif key == "device":
            yield f"# {line}"
