"""Writes the files of a new cluster: cluster.conf, the private CA, certificates, the gateways' key and bundles."""

import json
import os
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
from raftstore.manage.bundles.writing import ENDING, bundle_path, write_bundle
from raftstore.manage.certificates.issuing import certify
from raftstore.manage.cluster import OPERATOR
from raftstore.manage.errors import ProcedureError
from raftstore.manage.members.node_files import node_table
from raftstore.manage.progress import Progress, silent
from raftstore.manage.starting import has_own_machine
from raftstore.manage.wireguard.old_server import Host, check_is_enough, table_for
from raftstore.members import WITNESS
from raftstore.storage import identity
from raftstore.storage.markers import StartMark, is_unused, write_start_mark
from raftstore.storage.owned_disk import OwnedDisk
from raftstore.system.atomic_files import WantedFile, write_together
from raftstore.system.foreign_links import real_path, remove_file
from raftstore.system.shell import shell_command
from raftstore.transport.certs import create_ca, revoked_path
from raftstore.wireguard.clients.keys import new_key, public_key, read_key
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
    "networks": "all that clients can reach besides each other",
    "dns": "for the configurations of new clients",
    "masquerade": "NAT for traffic from the tunnel",
}
_ALWAYS_WRITTEN = ("outer", "inner", "networks")  # even at their defaults, because operators must review them
_SIGNS_OF_A_LOG = {identity.FILE_NAME, "hard_state", "wal", "snapshots"}  # in a data directory


class NewCluster(NamedTuple):
    """What `create_cluster` or `create_certificates` has written."""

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
    _check_settings(config, progress)
    _check_is_vacant(directory)
    _write(directory, config, timing, private_key)
    return NewCluster(config, _may_bootstrap_itself(config) and _leave_marks(config, progress))


def create_certificates(config_path: Path, *, progress: Progress = silent) -> NewCluster:
    """Write everything that `create_cluster` would for an existing cluster.conf, at the paths that this file names.

    It writes all files or none, and changes no existing one. Gateways keep their key if they have one.

    Raises ProcedureError if it finds a certificate or a stored log. The cluster may then exist already, and its nodes
    would refuse the certificates of a second CA.
    """
    config = ClusterConfig.load(config_path)
    _check_settings(config, progress)
    certificates = _certificate_files(config)
    bundles = {node_id: bundle_path(config, node_id) for node_id in config.node_ids if has_own_machine(config, node_id)}
    _check_has_no_certificate(config, certificates)
    _check_has_no_log(config)
    server_key = _missing_server_key(config)
    files = [*certificates, *bundles.values(), *([] if server_key is None else [server_key])]
    for path in files:
        _make_parent(path)
    ca = create_ca(config.cluster)
    ca.write(config.ca_path, config.ca_path.with_suffix(".key"), for_node=True)  # Only one concurrent command goes on.
    try:
        for name in (*config.node_ids, OPERATOR):
            certify(ca, config, name)
        if server_key is not None:
            write_together([WantedFile(server_key, f"{new_key()}\n".encode(), 0o600)], overwrite=False)
        for node_id in bundles:
            write_bundle(config_path, node_id)
    except BaseException:  # also Ctrl-C
        for path in files:
            remove_file(path)
        raise
    if server_key is not None:
        progress(f"{server_key} was missing, so the gateways have a new key.")
    return NewCluster(config, _may_bootstrap_itself(config) and _leave_marks(config, progress))


def node_tables(
    hosts: Sequence[str], witness: str | None, base_port: int, public_addresses: Sequence[Address] = ()
) -> list[dict[str, Any]]:
    """Return the [[node]] table of each node. `hosts` has one host for each serving node.

    So has `public_addresses`, unless it is empty. On several hosts each node has a TCP port for its API too, because a
    Unix socket is not reachable from another host.
    """
    spread = list(hosts)
    tables: list[dict[str, Any]] = [{"id": f"vpn-{i}"} for i in range(1, len(hosts) + 1)]
    for table, address in zip(tables, public_addresses, strict=False):
        table["public_address"] = str(address)
    if witness is not None:
        spread.append(witness)
        tables.append({"id": "witness", "role": WITNESS})
    for table, peer in zip(tables, addresses_from(base_port, spread), strict=True):
        table["peer"] = str(peer)
        if len(set(spread)) > 1:
            table["api"] = f"tcp:{Address(peer.host, peer.port + API_PORT_OFFSET)}"
    return tables


def addresses_from(first_port: int, hosts: Sequence[str]) -> list[Address]:
    """Return an address on each of these hosts. One that is repeated gets the following ports."""
    return [Address(host, first_port + hosts[:i].count(host)) for i, host in enumerate(hosts)]


def is_on_loopback(config: ClusterConfig) -> bool:
    """Return whether the nodes can only run on this machine."""
    return all(node.peer.is_loopback() for node in config.nodes)


def _may_bootstrap_itself(config: ClusterConfig) -> bool:
    is_on_one_machine = is_on_loopback(config) or len({node.peer.host for node in config.nodes}) == 1
    return is_on_one_machine and not config.is_sticky


def _check_settings(config: ClusterConfig, progress: Progress) -> None:
    config.check_founding()
    for clash in clashes_in(config.wireguard, config.nodes):
        if not clash.may_be_meant:
            raise ConfigError(str(clash))
        progress(f"Warning: {clash}")


def _check_is_vacant(directory: Path) -> None:
    existing = _cluster_files_in(directory)
    if not existing:
        return
    refusal = f"{existing[0]} already exists. Choose another directory, or move the file away."
    if existing[0].name == CONFIG_NAME and not any(path.suffix == ".pem" for path in existing):
        command = shell_command("raftstore init --certificates", directory)
        refusal += (
            f" To keep it and create the certificates of a new cluster, run `{command}`. If the cluster already "
            "exists, copy its certificates here instead."
        )
    raise ProcedureError(refusal)


def _certificate_files(config: ClusterConfig) -> list[Path]:
    """Return the paths of all certificates and their keys. Raises ConfigError if one is unusable or is shared."""
    if OPERATOR in config.node_ids:
        raise ConfigError(
            f"{config.source}: the operator's certificate is named {OPERATOR}. Give that node another id."
        )
    for path in (config.ca_path, *(path for node in config.nodes for path in (node.cert, node.key))):
        if os.path.isdir(path):
            raise ConfigError(f"{config.source}: {path} is a directory. `ca`, `cert` and `key` must name files.")
    pairs = [
        ("the CA", config.ca_path, config.ca_path.with_suffix(".key")),
        ("the operator", config.tls_dir / f"{OPERATOR}.pem", config.tls_dir / f"{OPERATOR}.key"),
        *((node.id, node.cert, node.key) for node in config.nodes),
    ]
    holders: dict[str, str] = {}
    for holder, *paths in pairs:
        for path in paths:
            if (first := holders.setdefault(os.path.realpath(path), holder)) != holder:
                raise ConfigError(
                    f"{config.source}: {first} and {holder} would both use {path}. Give each node its own `cert` and "
                    "`key`, or omit these keys."
                )
    return [path for _, *paths in pairs for path in paths]


def _check_has_no_certificate(config: ClusterConfig, wanted: Sequence[Path]) -> None:
    server_key = None if config.wireguard is None else os.path.realpath(config.wireguard.key)
    others = [
        path
        for path in _cluster_files_in(config.base_dir)
        if path.name != CONFIG_NAME and os.path.realpath(path) != server_key
    ]
    for path in (*wanted, *others, revoked_path(config.ca_path)):
        if os.path.lexists(path):
            raise ProcedureError(
                f"{path} already exists, so nothing was written. If the cluster already exists, copy its certificates "
                "here instead, or issue missing ones with `raftstore cert renew` where the CA's key is. If the file "
                "belongs to no cluster that you need, move it away."
            )


def _check_has_no_log(config: ClusterConfig) -> None:
    for node in config.nodes:
        with suppress(FileNotFoundError):
            if _SIGNS_OF_A_LOG.intersection(os.listdir(node.data_dir)):
                raise ProcedureError(
                    f"{node.data_dir} contains a node's log, so nothing was written. If the cluster already exists, "
                    "copy its certificates here instead. If it has none, follow "
                    '"Data without certificates" in the manual. If the directory is left from a failed first start, '
                    "move it away."
                )


def _make_parent(path: Path) -> None:
    try:
        OwnedDisk().makedirs(str(path.parent))
    except FileExistsError as problem:
        raise ConfigError(f"{path} cannot be created, because {problem.filename} is not a directory.") from None


def _missing_server_key(config: ClusterConfig) -> Path | None:
    """Return where the gateways' key must be created, if anywhere. An existing key must be valid."""
    if config.wireguard is None:
        return None
    if not os.path.lexists(config.wireguard.key):
        return Path(config.wireguard.key)
    read_key(config.wireguard.key)
    return None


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
        if node.public_address is not None:
            lines.append(f'public_address = "{node.public_address}"')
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
