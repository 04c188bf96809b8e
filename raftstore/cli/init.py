"""`raftstore init` writes the configuration, the private CA and the certificates of a new cluster."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import click

from raftstore.cli.exits import Failure
from raftstore.cli.target import strategy_option
from raftstore.config import GATEWAY_LEASE_MS, Address, ClusterConfig
from raftstore.manage.certificates import certify
from raftstore.manage.cluster import OPERATOR
from raftstore.manage.node_files import node_table
from raftstore.members import WITNESS
from raftstore.storage.start_mark import StartMark, is_unused, write_mark
from raftstore.system.disk import OsDisk
from raftstore.transport.certs import create_ca
from raftstore.wireguard.clients import new_key

CONFIG_NAME = "cluster.conf"
CA_NAME = "ca"
API_PORT_OFFSET = 100  # on several hosts, how far the port of a node's API is above the one for other nodes


@click.command()
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
@click.option(
    "--nodes",
    type=click.IntRange(1, 99),
    default=3,
    help="How many nodes: 1, 3, 5 or 7. With --strategy sticky any number up to 64.",
)
@strategy_option
@click.option("--cluster", default="vpn", metavar="NAME", help="The cluster's name.")
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST",
    help="The host of all nodes, or one --host for each node in their order. [default: 127.0.0.1]",
)
@click.option(
    "--base-port",
    type=click.IntRange(1, 65_000),
    default=7400,
    help="The port of the first node. Each further node on the same host gets the next one.",
)
@click.option("--witness", metavar="HOST", help="Let the last node be a small machine that votes and serves nobody.")
@click.option("--wireguard", is_flag=True, help="Make the nodes WireGuard gateways, and write the key that they share.")
@click.option("--address", metavar="IP", help="With --wireguard: the address that clients call.")
@click.option(
    "--clients", multiple=True, metavar="RANGE", help="With --wireguard: a free part of the inner network for clients."
)
@click.option(
    "--network", "networks", multiple=True, metavar="RANGE", help="With --wireguard: a network that clients reach."
)
def init(
    directory: Path,
    nodes: int,
    strategy: str,
    cluster: str,
    hosts: tuple[str, ...],
    base_port: int,
    witness: str | None,
    wireguard: bool,
    address: str | None,
    clients: tuple[str, ...],
    networks: tuple[str, ...],
) -> None:
    """Write the configuration and certificates of a new cluster into DIR.

    These are cluster.conf, a private certificate authority (CA), a certificate for each node and one for operators. The
    command never overwrites a file.

    If all nodes are on one machine, it also leaves a mark in each data directory. Then the cluster bootstraps itself
    when all nodes run. On several machines you type `raftstore bootstrap`.

    If you give a host for each node, each serves its API on a TCP port, so that commands work from every machine that
    has the certificate for operators. Otherwise each has a Unix socket.

    \b
      raftstore init mycluster
      raftstore init mycluster --nodes 3 --host 10.0.0.1 --host 10.0.0.2 --host 10.0.0.3
      raftstore init mycluster --host 10.0.0.1 --host 10.0.0.2 --witness 10.0.0.9
      raftstore init mycluster --strategy sticky --nodes 4
    """
    serving = nodes - (witness is not None)
    if len(hosts) not in (0, 1, serving):
        what = f"{serving} nodes" if witness is None else f"{serving} nodes beside the witness"
        raise click.UsageError(f"You gave {len(hosts)} hosts for {what}. Give one for all, or one for each.")
    if wireguard != bool(address and clients) or (networks and not wireguard):
        raise click.UsageError("Use --wireguard, --address and --clients together, or none of them.")
    plan: dict[str, Any] = {"cluster": cluster, "strategy": strategy}
    plan["node"] = _nodes(serving, hosts or ("127.0.0.1",), witness, base_port)
    if wireguard:
        plan["wireguard"] = {"address": address, "clients": list(clients), "networks": list(networks)}
    config = ClusterConfig.from_dict(plan, base_dir=directory, source=str(directory / CONFIG_NAME))
    config.check_founding()
    for existing in (path for ending in (CONFIG_NAME, "*.pem", "*.key") for path in directory.glob(ending)):
        raise Failure(f"{existing}: exists already. Choose another directory, or move the file away.")
    _write(directory, config)
    is_marked = _is_on_one_machine(config) and not config.is_sticky and _leave_marks(config)
    _say_what_next(directory, config, is_marked)


def _nodes(serving: int, hosts: tuple[str, ...], witness: str | None, base_port: int) -> list[dict[str, Any]]:
    """The [[node]] table of each node.

    Nodes on one host have different ports. On several hosts each node has a TCP port for its API too, because nobody
    could reach a Unix socket from another host.
    """
    spread = list(hosts if len(hosts) > 1 else hosts * serving)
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


def _write(directory: Path, config: ClusterConfig) -> None:
    """Write the certificates first and cluster.conf last, so that a directory with a cluster.conf is complete."""
    directory.mkdir(parents=True, exist_ok=True)
    ca = create_ca(config.cluster)
    ca.write(config.ca_path, config.ca_path.with_suffix(".key"))
    for name in (*config.node_ids, OPERATOR):
        certify(ca, config, name)
    if config.wireguard is not None:
        with open(os.open(config.wireguard.key, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as key:
            key.write(f"{new_key()}\n")
    path = directory / CONFIG_NAME
    with path.open("x", encoding="utf-8") as file:
        file.write(_text_of(config))
    click.echo(f"{path}: {len(config.nodes)} nodes, cluster {config.cluster}, strategy {config.strategy}")


def _is_on_one_machine(config: ClusterConfig) -> bool:
    return _is_on_loopback(config) or len({node.peer.host for node in config.nodes}) == 1


def _is_on_loopback(config: ClusterConfig) -> bool:
    return all(node.peer.is_loopback() for node in config.nodes)


def _leave_marks(config: ClusterConfig) -> bool:
    """Mark all data directories, so that the cluster bootstraps itself. Returns False if that is not possible."""
    disk = OsDisk()
    nodes = tuple(sorted(config.node_ids))
    try:
        used = [node.data_dir for node in config.nodes if not is_unused(disk, str(node.data_dir))]
        if used:
            click.echo(f"{used[0]} is not empty. A new cluster needs empty data directories.", err=True)
            return False
        for node in config.nodes:
            write_mark(disk, str(node.data_dir), StartMark(node.id, nodes))
    except OSError as problem:
        click.echo(f"The cluster will not bootstrap itself, because a data directory is unusable: {problem}", err=True)
        return False
    return True


def _text_of(config: ClusterConfig) -> str:
    lines = [
        "# This file says how to bootstrap the cluster. Later `raftstore member` and `raftstore config set` change it.",
        "# All other keys have defaults. docs/configuration.md explains every key.",
        "# After each change, run: raftstore config check",
        "",
        f'cluster = "{config.cluster}"',
        "",
        "# Who decides which node owns a session. Choose before the first start.",
        '# "shared": all nodes together. "sticky": the node that made the session.',
        f'strategy = "{config.strategy}"',
    ]
    if (gateways := config.wireguard) is not None:
        lines += [
            "",
            "# The other gateways take the clients of a lost one over by themselves.",
            'takeover = "auto"',
            "",
            "[timing]",
            f"lease_ttl_ms = {GATEWAY_LEASE_MS}  # for so long clients wait at most if a gateway has lost its power",
            "",
            "[wireguard]",
            f'address = "{gateways.address}"  # Clients call it. All gateways have it.',
            f'# device = "{gateways.device}"  # the WireGuard device that the gateway makes. Its name must be free.',
            f'outer = "{gateways.outer}"  # the network device that clients can reach',
            f'inner = "{gateways.inner}"  # the network device to the inside',
            f"clients = {json.dumps(gateways.clients)}  # a free part of the inner network",
            f"networks = {json.dumps(gateways.networks)}  # what clients reach besides each other",
        ]
    for node in config.nodes:
        lines += ["", *node_table(node.id, node.peer, node.api, node.role)]
    return "\n".join(lines) + "\n"


def _say_what_next(directory: Path, config: ClusterConfig, is_marked: bool) -> None:
    path = directory / CONFIG_NAME
    if config.wireguard is not None:
        click.echo(f"\nFirst, make sure that outer, inner and networks in {path} fit your machines.")
    if _is_on_loopback(config):
        option = f" --config {path}"
        click.echo("\nNext, start each node in a terminal of its own:")
    else:
        option = ""
        server_key = "" if config.wireguard is None else f" Each gateway also needs {Path(config.wireguard.key).name}."
        click.echo(
            f"\nNext, copy {CONFIG_NAME}, {CA_NAME}.pem and the node's own two files to each machine. Where you want "
            f"to type commands, put {OPERATOR}.pem and {OPERATOR}.key beside them. They may do everything.{server_key} "
            f"Keep {CA_NAME}.key here or in a safer place. Then type there, where {CONFIG_NAME} is:"
        )
    for node in config.nodes:
        click.echo(f"  raftstore run{option} --node {node.id}")
    if is_marked and _is_on_loopback(config):
        click.echo("The cluster bootstraps itself when all of them run.")
    elif is_marked:
        click.echo(
            f"If they run in {directory} on this machine, the cluster bootstraps itself. Otherwise type this, "
            "once in its life:\n  raftstore bootstrap"
        )
    elif not config.is_sticky:
        click.echo(f"When all of them run, bootstrap the cluster, once in its life:\n  raftstore bootstrap{option}")
    click.echo(f"Then see whether they work together:\n  raftstore status{option}")
    if config.wireguard is not None:
        click.echo(f"And add a client:\n  raftstore wireguard add alice{option} > alice.conf")
