"""`raftstore init` writes the configuration, the private CA and the certificates of a new cluster."""

from contextlib import suppress
from ipaddress import ip_interface
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from raftstore.cli.output import print_progress
from raftstore.cli.paths import TypedPath
from raftstore.cli.target import STDIN, file_or_stdin, strategy_option
from raftstore.config import Address, ClusterConfig, WireguardTable
from raftstore.config.pasted_addresses import read_host, read_network, read_public_address
from raftstore.config.tables import AUTO, BALANCED, FLOATING, MODES
from raftstore.config.timings import GATEWAY_DEFAULT, TIMINGS
from raftstore.config.typed_values import read_list, reading
from raftstore.config.wireguard import read_typed_keys
from raftstore.manage.bundles.writing import how_to_install
from raftstore.manage.cluster import OPERATOR
from raftstore.manage.new_cluster import (
    CONFIG_NAME,
    NewCluster,
    addresses_from,
    create_certificates,
    create_cluster,
    is_on_loopback,
    node_tables,
)
from raftstore.manage.starting import runs_as_services
from raftstore.manage.wireguard.single_lan import describe_lan_table, table_for_lan
from raftstore.system.shell import quoted
from raftstore.system.text_files import expanded
from raftstore.system.wording import counted
from raftstore.transport.pem import certificates_in
from raftstore.wireguard.server_files.reading import read_key_file, read_server_file
from raftstore.wireguard.server_files.rules import refuse_restrictions

_PORT = click.IntRange(1, 65_535)


def _host(text: str) -> str:
    """Parse a host from the command line, as a Click type."""
    try:
        return read_host(text)
    except ValueError as problem:
        raise click.BadParameter(str(problem)) from None


def _hosts(ctx: click.Context, param: click.Parameter, values: tuple[str, ...]) -> tuple[str, ...]:
    """Parse all hosts. Each value may be a list."""
    return tuple(map(_host, read_list("--host", values)))


@click.command()
@click.argument("directory", metavar="DIR", type=TypedPath(path_type=Path))
@click.option(
    "--certificates",
    is_flag=True,
    help="Keep the cluster.conf in DIR, and write the other files for it. This takes no other option.",
)
@click.option(
    "--nodes",
    type=click.IntRange(1, 99),
    default=3,
    help="Number of nodes: 1, 3, 5 or 7, or up to 64 with --strategy sticky. Repeating --host also sets it.",
)
@strategy_option
@click.option("--cluster", default="vpn", metavar="NAME", help="The cluster's name.")
@click.option(
    "--host",
    "hosts",
    multiple=True,
    callback=_hosts,
    metavar="HOST",
    help="The host of all nodes. Or repeat it, once for each node in order. [default: 127.0.0.1]",
)
@click.option(
    "--base-port",
    type=click.IntRange(1, 65_000),
    default=7400,
    help="The port of the first node. Additional nodes on the same host get the following ports.",
)
@click.option(
    "--public-port",
    type=_PORT,
    help="The port at which your server accepts clients on each node's host. It sets each node's public_address. "
    "Additional nodes on the same host get the following ports.",
)
@click.option(
    "--public-address",
    "public_addresses",
    multiple=True,
    metavar="HOST:PORT",
    help="A node's public_address, if clients use another host. Repeat it, once for each node in order.",
)
@click.option(
    "--witness", type=_host, metavar="HOST", help="Add a witness on this host. It votes, but serves no clients."
)
@click.option(
    "--timing",
    type=click.Choice(tuple(TIMINGS), case_sensitive=False),
    help="Leases and timeouts for dedicated machines, busy ones or distant sites. The first fails over fastest, and "
    f"the last tolerates the longest pause. [default: {GATEWAY_DEFAULT.name} for gateways, otherwise no short lease]",
)
@click.option(
    "--worker-group",
    metavar="GROUP",
    help="A Unix group whose members may be workers on the nodes' machines, with the role gateway.",
)
@click.option(
    "--wireguard", is_flag=True, help="Make the nodes WireGuard gateways. All options below apply only to gateways."
)
@click.option(
    "--lan",
    metavar="SUBNET",
    help="The LAN that the gateways are in and that clients reach. Implies --wireguard and --mode floating, and "
    "derives the interfaces and the tunnel address.",
)
@click.option("--from", "old_file", metavar="FILE", help="The configuration of the WireGuard server to replace.")
@click.option("--rules-moved", is_flag=True, help="Confirm that the gateways deny what the rules in that file deny.")
@click.option("--key", "key_file", metavar="FILE", help="A file with the gateways' private key. [default: a new key]")
@click.option(
    "--mode",
    type=click.Choice(MODES),
    help="How packets reach the gateways. [default: shared, and floating with --lan or --from]",
)
@click.option("--address", metavar="IP", help="The virtual IP that clients connect to.")
@click.option("--port", type=_PORT, help="The UDP port that clients connect to. [default: 51820]")
@click.option("--endpoint", metavar="HOST[:PORT]", help="The public address for clients, if it is not the virtual IP.")
@click.option("--clients", multiple=True, metavar="RANGE", help="A range from which clients get their addresses.")
@click.option("--tunnel-address", "tunnel_addresses", multiple=True, metavar="IP", help="The gateways' tunnel address.")
@click.option(
    "--network",
    "networks",
    multiple=True,
    metavar="RANGE",
    help="A network that clients can reach. 0.0.0.0/0 is a full tunnel, also for IPv6. Required without --lan.",
)
@click.option("--dns", multiple=True, metavar="IP", help="A DNS server or search domain for clients.")
@click.option("--masquerade/--no-masquerade", default=None, help="Whether to use NAT for clients' traffic.")
@click.option("--health-port", type=_PORT, help="A TCP port that serves GET /readyz, for load balancers.")
@click.option("--health-address", metavar="IP", help="An inner host that a healthy gateway can ping.")
@click.option(
    "--outer", metavar="DEVICE", help='The interface that clients reach, or "auto". [default: eth0; auto with --lan]'
)
@click.option(
    "--inner",
    metavar="DEVICE",
    help='The internal interface, or "auto". [default: eth1; auto with --lan; the outer one with --from]',
)
@click.option("--device", metavar="DEVICE", help="The WireGuard device that each gateway creates. [default: wg0]")
def init(
    directory: Path,
    certificates: bool,
    nodes: int,
    strategy: str,
    cluster: str,
    hosts: tuple[str, ...],
    base_port: int,
    public_port: int | None,
    public_addresses: tuple[str, ...],
    witness: str | None,
    timing: str | None,
    worker_group: str | None,
    wireguard: bool,
    lan: str | None,
    old_file: str | None,
    rules_moved: bool,
    key_file: str | None,
    **gateway_options: Any,
) -> None:
    """Write the configuration and certificates of a new cluster into DIR.

    The files are cluster.conf, a private certificate authority (CA), a certificate for each node and one for operators.
    Each node with its own host also gets a bundle for `raftstore install`. No file is ever overwritten.

    If all nodes are on one machine, the cluster bootstraps itself once they are all running. On several machines, run
    `raftstore bootstrap`.

    If you give a host for each node, each one serves its API on a TCP port, so commands work from any machine that has
    the operator's certificate. Otherwise each one uses a Unix socket.

    With --certificates, you have written cluster.conf yourself. DIR is its directory, or the file itself. The command
    refuses if it finds a certificate or a stored log. If the cluster already exists, copy its certificates instead.

    With --lan, the nodes are WireGuard gateways in one LAN. Choose an unused address and range in it. The router
    then needs no route, and TCP connections survive a failover.

    With --from, the gateways replace a WireGuard server, and its clients need no change. They take over its key, port,
    addresses, MTU and NAT. Options override the file. It does not say what clients reach, so give --network. A file
    that denies packets or runs a script needs --rules-moved.

    \b
      raftstore init mycluster
      raftstore init mycluster --host 10.0.0.1 --host 10.0.0.2 --host 10.0.0.3
      raftstore init mycluster --host 10.0.0.1 --host 10.0.0.2 --witness 10.0.0.9
      raftstore init mycluster --public-port 4500
      raftstore init mycluster --strategy sticky --nodes 4
      raftstore init --certificates mycluster
      raftstore init gw --lan 10.0.0.0/24 --address 10.0.0.10 \\
          --clients 10.0.0.128/26 --endpoint vpn.example.org \\
          --host 10.0.0.1 --host 10.0.0.2 --witness 10.0.0.9
      raftstore init gw --wireguard --from wg0.conf --address 10.0.0.5 \\
          --network 10.0.0.0/24 --host 10.0.0.1 --host 10.0.0.2 --witness 10.0.0.9
    """
    if certificates:
        _init_certificates(directory)
        return
    witnesses = int(witness is not None)
    if len(hosts) > 1 and click.get_current_context().get_parameter_source("nodes") is ParameterSource.DEFAULT:
        nodes = len(hosts) + witnesses
    serving = nodes - witnesses
    if len(hosts) not in (0, 1, serving):
        what = counted(serving, "node") + (" besides the witness" if witnesses else "")
        raise click.UsageError(
            f"You gave {len(hosts)} hosts for {what}. Give one for all nodes or one for each, or omit --nodes."
        )
    has_own_machines = len(set(hosts)) == serving
    hosts = hosts if len(hosts) > 1 else (hosts or ("127.0.0.1",)) * serving
    public = _public_addresses(hosts, public_port, read_list("--public-address", public_addresses))
    given = read_typed_keys({key: value for key, value in gateway_options.items() if value not in (None, ())})
    _print_rounded_ranges("--clients", gateway_options["clients"])
    _print_rounded_ranges("--network", gateway_options["networks"])
    if rules_moved and old_file is None:
        raise click.UsageError("--rules-moved needs --from.")
    table = given
    if lan is not None:
        _check_lan_options(given, old_file, has_own_machines=has_own_machines)
        table = table_for_lan(lan, given)
    elif old_file is None:
        _check_gateway_options(wireguard, given, key_file)
    old_server = None if old_file is None else read_server_file(file_or_stdin(old_file))
    if old_server is not None and not rules_moved:
        refuse_restrictions(old_server)
    made = create_cluster(
        directory,
        cluster=cluster,
        strategy=strategy,
        nodes=node_tables(hosts, witness, base_port, public),
        wireguard=table or None,
        old_server=old_server,
        timing=None if timing is None else TIMINGS[timing],
        private_key=None if key_file is None else read_key_file(file_or_stdin(key_file)),
        progress=print_progress,
        worker_group=worker_group or "",
    )
    _print_summary(directory / CONFIG_NAME, made.config)
    if lan is not None:
        for line in describe_lan_table(table, given):
            click.echo(f"  {line}")
    _print_next_steps(directory / CONFIG_NAME, made, old_file, rules_moved=rules_moved)


def _public_addresses(hosts: tuple[str, ...], port: int | None, typed: tuple[str, ...]) -> list[Address]:
    """Return where clients reach the nodes on these hosts, or an empty list if neither option says so."""
    if port is not None and typed:
        raise click.UsageError("Give either --public-port or --public-address.")
    if typed and len(typed) != len(hosts):
        raise click.UsageError(
            f"You gave {len(typed)} of --public-address for {counted(len(hosts), 'node')}. Give one for each node "
            "but the witness, in order, or use --public-port."
        )
    texts = typed if port is None else map(str, addresses_from(port, hosts))
    with reading("--public-address" if port is None else "--public-port"):
        return list(map(read_public_address, texts))


def _init_certificates(place: Path) -> None:
    """Carry out `init --certificates` for a cluster.conf or its directory."""
    context = click.get_current_context()
    for option in context.command.params:
        is_typed = context.get_parameter_source(str(option.name)) is ParameterSource.COMMANDLINE
        if is_typed and option.name not in ("directory", "certificates"):
            raise click.UsageError(f"--certificates takes all settings from {CONFIG_NAME}. Omit {option.opts[0]}.")
    path = place / CONFIG_NAME if place.is_dir() else place
    if not path.exists():
        raise click.UsageError(
            f"{path}: no such file. --certificates needs an existing {CONFIG_NAME}. Omit the option to get a new one."
        )
    made = create_certificates(path, progress=print_progress)
    _print_summary(path, made.config)
    _print_next_steps(path, made, None)


def _print_summary(path: Path, config: ClusterConfig) -> None:
    about_strategy = f", strategy {config.strategy}" if config.wireguard is None else ""  # Gateways have only one.
    click.echo(f"{path}: {counted(len(config.nodes), 'node')}, cluster {config.cluster}{about_strategy}")
    expiry = certificates_in(config.ca_path)[0].not_valid_after_utc
    click.echo(f"  The certificates expire on {expiry:%Y-%m-%d}. `raftstore status` warns 30 days before.")


def _print_rounded_ranges(option: str, values: tuple[str, ...]) -> None:
    """Point out each range with host bits, because it starts lower than the user may think."""
    for text in read_list(option, values, may_be_empty=True):
        network = read_network(text)
        with suppress(ValueError):  # `read_network` also accepts stray characters around a pasted range.
            if ip_interface(text).ip != network[0]:
                print_progress(f"{option} {text} is read as {network}, which spans {network[0]} to {network[-1]}.")


def _check_lan_options(given: dict[str, Any], old_file: str | None, *, has_own_machines: bool) -> None:
    if old_file is not None:
        raise click.UsageError("Use either --lan, for a new VPN, or --from, to replace a server.")
    if not {"address", "clients"} <= given.keys():
        raise click.UsageError(
            "--lan needs --address IP, a free address in the LAN, and --clients RANGE, a free part of the LAN."
        )
    if not has_own_machines:
        raise click.UsageError("--lan needs a separate machine for each gateway. Give one --host for each.")


def _check_gateway_options(wireguard: bool, given: dict[str, Any], key_file: str | None) -> None:
    has_address = "address" in given or (given.get("mode") in (BALANCED, FLOATING) and "endpoint" in given)
    is_complete = wireguard and has_address and "clients" in given
    if (wireguard or given or key_file) and not is_complete:
        raise click.UsageError(
            "Gateways need --address and --clients, and either --lan SUBNET, if they share one LAN, or --wireguard. To "
            "replace a server, use --from."
        )
    if wireguard and "networks" not in given:  # An empty list would mean everything.
        raise click.UsageError(
            "Give --network RANGE for each network that clients reach, or --network 0.0.0.0/0 for all. For clients "
            f"that reach only each other, give --network {given['clients'][0]}."
        )


def _as_typed(old_file: str) -> str:
    return "FILE" if old_file == STDIN else quoted(expanded(old_file).absolute())


def _import_command(old_file: str) -> str:
    return f"raftstore wireguard import {_as_typed(old_file)}"


def _print_replacement_steps(gateways: WireguardTable, old_file: str, config_option: str) -> None:
    device = Path(old_file).stem if old_file.endswith(".conf") else "wg0"
    click.echo(f"Preview which clients will be imported, and what will not:\n  {_import_command(old_file)} --dry-run")
    click.echo(
        "If the old server's machine becomes a gateway, give it that node's address, and check it while it runs:\n"
        f"  raftstore doctor --replacing {_as_typed(old_file)}{config_option}"
    )
    click.echo(
        "Stop and disable the old server. Its clients are disconnected from then until the import. With "
        f"wg-quick:\n  systemctl disable --now {quoted(f'wg-quick@{device}')}"
    )
    if gateways.address:
        click.echo(f"Remove {gateways.address} from its machine, because the gateways answer for that address.")


def _print_next_steps(path: Path, made: NewCluster, old_file: str | None, *, rules_moved: bool = False) -> None:
    config, is_marked = made
    option = f" --config {quoted(path)}"
    has_bundles = runs_as_services(config)
    if config.wireguard is not None:
        if AUTO not in (config.wireguard.outer, config.wireguard.inner):
            click.echo(f"\nFirst, check that outer, inner and networks in {path} match your machines.")
        if config.wireguard.mode == FLOATING and not config.wireguard.address:
            click.echo("There is no --address, so each gateway needs --announce.")
        if has_bundles:
            click.echo(f"If you edit {path}, rebuild the bundles:\n  raftstore bundle{option}")
        if old_file is not None:
            _print_replacement_steps(config.wireguard, old_file, option)
    if has_bundles:
        click.echo("\nNext, install raftstore on each machine, and then its bundle. Bundles contain private keys.")
    elif is_on_loopback(config):
        click.echo("\nNext, start each node in its own terminal:")
    else:
        option = ""
        server_key = "" if config.wireguard is None else f" Each gateway also needs {Path(config.wireguard.key).name}."
        ca = config.ca_path
        click.echo(
            f"\nNext, copy {CONFIG_NAME}, {ca.name} and the node's own two files to each machine. Where you want "
            f"to run commands, add {OPERATOR}.pem and {OPERATOR}.key, which grant full access.{server_key} "
            f"Keep {ca.stem}.key here or in a safer place. Then run on each machine, in the directory of {CONFIG_NAME}:"
        )
    for node_id in config.node_ids:
        click.echo(f"  {how_to_install(config, node_id) if has_bundles else f'raftstore run{option} --node {node_id}'}")
    if config.wireguard is None and not config.worker_group:
        if has_bundles:
            click.echo("For OpenVPN, or another VPN with a hook, add --hook and --gate to each of these commands.")
        instead = "run `raftstore unpack - DIR` as its user" if has_bundles else "start that program"
        click.echo(f"If your program embeds its node, {instead} instead.")
    if is_marked and is_on_loopback(config):
        click.echo("The cluster bootstraps itself once they are all running.")
    elif has_bundles and not config.is_sticky:
        where = "here"
        if config.nodes[0].api.path is not None:
            where = "there as root" if len(config.nodes) == 1 else f"as root on the machine of {config.founder}"
            option = ""
        click.echo(f"When they are all running, run this {where}, only once:\n  raftstore bootstrap{option}")
    elif is_marked:
        click.echo(
            f"If they run in {path.parent} on this machine, the cluster bootstraps itself. Otherwise run this, "
            "only once:\n  raftstore bootstrap"
        )
    elif not config.is_sticky:
        click.echo(f"When they are all running, bootstrap the cluster, only once:\n  raftstore bootstrap{option}")
    click.echo(f"Then check the cluster:\n  raftstore status{option}")
    if old_file is not None:
        confirmation = " --rules-moved" if rules_moved else ""
        click.echo(f"Finally, import the clients:\n  {_import_command(old_file)}{confirmation}{option}")
    elif config.wireguard is not None:
        click.echo(f"Finally, add a client:\n  raftstore wireguard add alice{option} --file alice.conf")
