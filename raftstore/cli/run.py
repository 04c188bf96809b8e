"""`raftstore run` works out which node and gateway to run, and hands them to `raftstore.service`."""

import asyncio
import re
from collections.abc import Callable
from functools import partial

import click
import uvloop

from raftstore.cli.exits import TRY_AGAIN, Failure
from raftstore.cli.paths import TypedPath
from raftstore.cli.target import Option, Target, common_options, node_option
from raftstore.config import ClusterConfig, NodeConfig
from raftstore.config.tables import SHARED
from raftstore.gate import Gate
from raftstore.gateway import Gateway
from raftstore.hook.gateway import Hook
from raftstore.hook.places import GatedPlace
from raftstore.host.dispatch import STOP_RELEASES_MAX_MS
from raftstore.members import WITNESS
from raftstore.node.node import Node
from raftstore.service import GaveUpError, configure_logging, serve
from raftstore.service.logs import LOG_FORMATS, LOG_LEVELS
from raftstore.service.options import RunOptions
from raftstore.system.platform import require_node_platform
from raftstore.system.time_options import Duration

RELEASE_TIMEOUT_MAX_S = 86_400


def gate_option(text: str) -> Option:
    """The `--gate` option. `text` describes what the command does with the devices."""
    return click.option(
        "--gate",
        "gates",
        multiple=True,
        metavar="DEVICE[:PORT/udp]",
        callback=lambda ctx, param, values: [_gated_place(value) for value in values],
        help=text,
    )


class ProgramPath(TypedPath):
    """The absolute path of a program that exists."""

    def __init__(self) -> None:
        super().__init__(exists=True, dir_okay=False, executable=True, resolve_path=True)


def gateway_options(hook_type: ProgramPath) -> Option:
    """Return a decorator that adds the options which `RunOptions` holds to a command."""
    options = (
        click.option(
            "--drain", is_flag=True, help="Before stopping, move all sessions to other nodes. Not for sticky nodes."
        ),
        click.option(
            "--no-gate",
            is_flag=True,
            help="Run without the eBPF gate. If the node fails, its clients wait for an operator.",
        ),
        click.option(
            "--hook",
            type=hook_type,
            metavar="PROGRAM",
            help="Act as a gateway for any VPN. The program admits and blocks clients.",
        ),
        gate_option(
            "With --hook: let packets pass here only while this node holds its lease. Repeat it for each device."
        ),
        click.option(
            "--announce",
            type=ProgramPath(),
            metavar="PROGRAM",
            help="In floating mode: the program that moves the virtual IP here. It gets the address, node and epoch.",
        ),
    )

    def add_options(command: Callable[..., None]) -> Callable[..., None]:
        for option in reversed(options):
            command = option(command)
        return command

    return add_options


@click.command()
@gateway_options(ProgramPath())
@click.option(
    "--health-port",
    type=click.IntRange(0, 65_535),
    default=0,
    envvar="RAFTSTORE_HEALTH_PORT",
    show_default=False,
    metavar="PORT",
    help="Serve the health checks over plain HTTP on this port, on all addresses. [default: RAFTSTORE_HEALTH_PORT]",
)
@click.option(
    "--release-timeout",
    type=Duration("s", 0.001, RELEASE_TIMEOUT_MAX_S),
    default=STOP_RELEASES_MAX_MS / 1_000,
    envvar="RAFTSTORE_RELEASE_TIMEOUT",
    show_default=False,
    metavar="SECONDS",
    help="How long a graceful shutdown waits for its workers' releases, after any drain. "
    f"[default: RAFTSTORE_RELEASE_TIMEOUT, {STOP_RELEASES_MAX_MS // 1_000}]",
)
@click.option("--debug-faults", is_flag=True, help="Let the API cut connections to nodes. For demonstrations only.")
@click.option("--log-level", type=click.Choice(LOG_LEVELS), default="info", help="The log level.")
@click.option("--log-format", type=click.Choice(LOG_FORMATS), default="text", help="Log text or JSON objects.")
@common_options(node_option("The node to run.", required=True))
def run(
    target: Target,
    drain: bool,
    no_gate: bool,
    hook: str | None,
    gates: list[GatedPlace],
    announce: str | None,
    health_port: int,
    release_timeout: float,
    debug_faults: bool,
    log_level: str,
    log_format: str,
) -> None:
    """Run one node in the foreground.

    SIGTERM or SIGINT (Ctrl-C) starts a graceful shutdown: the node gives up its sessions, transfers leadership and
    closes its files. A second signal, more than a second later, stops it immediately. After a fatal error, the exit
    status is 1 and the last line gives the cause. If the disk is full, or the gateway gives up for a reason that may be
    temporary, the exit status is 75, and a restart may help. At startup, the node waits for an address, a network
    device, a DNS server or a clock that is not ready yet, and for an expired certificate to be renewed. SIGHUP reloads
    the certificates, the key and `revoked`, but not cluster.conf. SIGUSR1 and SIGUSR2 are ignored.

    If cluster.conf has a [wireguard] table, every node except a witness is a gateway, which needs root. In the floating
    and balanced modes, a gateway always drains before it stops.

    With --hook, the node is a gateway for OpenVPN, or another VPN whose clients try the next server on their own.
    Specify the VPN's device and the port that its clients connect to, or else --no-gate:

    \b
      raftstore run --node vpn-1 --hook ./openvpn-hook --gate tun0 --gate eth0:1194/udp

    If systemd has set NOTIFY_SOCKET, the node uses sd_notify to report when it is ready and when it stops. If
    WATCHDOG_USEC is also set, the node feeds the watchdog.

    \b
      raftstore run --config cluster.conf --node vpn-1
    """
    require_node_platform()
    config = target.config
    [node] = target.nodes
    gateway = _gateway_maker(config, node, RunOptions(hook, tuple(gates), announce, no_gate, drain))
    configure_logging(node.id, log_level, log_format)
    devices = [place.device for place in gates]
    if config.wireguard is not None:
        devices = [config.wireguard.outer, config.wireguard.inner]
        # Stopping without a drain would cut clients off for as long as a cloud or a load balancer needs to react.
        drain = drain or (gateway is not None and config.wireguard.mode != SHARED)
    work = serve(
        config,
        node.id,
        drain=drain,
        debug_faults=debug_faults,
        gateway=gateway,
        devices=devices,
        health_port=health_port,
        release_timeout_ms=round(release_timeout * 1_000),
    )
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        try:
            failure = runner.run(work)
        except GaveUpError as problem:
            raise Failure(f"{node.id}: {problem}", TRY_AGAIN) from None
    if failure is not None:
        raise Failure(f"{node.id}: {failure}")


def _gated_place(text: str) -> GatedPlace:
    """Parse a value of --gate."""
    match = re.fullmatch(r"([^\s/:]{1,15})(?::(\d{1,5})/(udp|tcp))?", text)
    if match is None or not 0 < int(match[2] or 1) < 1 << 16:
        raise click.BadParameter(f"{text!r} is neither a device, such as tun0, nor one with a port: eth0:1194/udp")
    return GatedPlace(match[1]) if match[2] is None else GatedPlace(match[1], int(match[2]), match[3])


def _gateway_maker(
    config: ClusterConfig, node: NodeConfig, options: RunOptions
) -> Callable[[Node], Gateway | Hook] | None:
    """Return a factory for the gateway that --hook or cluster.conf asks for, or None if the node is not a gateway.

    Raises UsageError if the options conflict.
    """
    if mistake := options.mistake(config, node):
        raise click.UsageError(mistake)
    if options.hook is not None:
        return partial(Hook, program=options.hook, places=[] if options.no_gate else options.gates)
    if node.role == WITNESS or config.wireguard is None:
        return None
    from raftstore.wireguard.gateway import WireguardGateway

    gate = None if options.no_gate else Gate.open
    return partial(WireguardGateway, settings=config.wireguard, gate=gate, announce=options.announce)
