"""`raftstore run`: one node and its HTTP API as a process, until a signal or a failure ends it.

This module puts together the node, the API, the signals and the messages to a service manager. In a gateway, the
gateway itself resumes sessions that other nodes hand over. Here nobody else would do that, so this process resumes them
without a binding, and their clients can reattach.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import re
import resource
import signal
import socket
import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from datetime import UTC, datetime
from functools import partial

import click
import uvloop

from raftstore.admin.server import DESCRIPTORS_MAX, AdminServer
from raftstore.cli.boot import Boot
from raftstore.cli.exits import ERROR, TRY_AGAIN, Failure
from raftstore.cli.target import Option, Target, common_options, node_option
from raftstore.compat.options import insecure_option
from raftstore.config import ClusterConfig, NodeConfig
from raftstore.errors import RaftstoreError
from raftstore.gate import Gate
from raftstore.gateway import Gateway, take_up
from raftstore.hook import GatedPlace, Hook, HookError, HookMissingError
from raftstore.members import WITNESS
from raftstore.node.node import Node
from raftstore.system.gc_tuning import calm_collector
from raftstore.system.programs import NotReadyYet
from raftstore.types import Session, SessionState

log = logging.getLogger(__name__)

READY_POLL_S = 0.05
LOG_LEVELS = ("debug", "info", "warning", "error")
LOG_FORMATS = ("text", "json")  # text for people, JSON objects for log collectors
LATE_POLLS = 120  # 6 s, because a normal start can take two leases
SAME_SIGNAL_S = 1.0  # a process can get one stop twice: in its own name and as a part of its process group
RESUMES_MAX = 1_024  # resumes at once; the cluster releases sessions beyond that when their freeze_by_ms has passed


class GaveUpError(RaftstoreError):
    """A gateway has stopped for a reason that may pass. Its node's data is whole, so a restart may help."""


def gate_option(text: str) -> Option:
    """The option `--gate`. The text says what the command does with the devices."""
    return click.option(
        "--gate",
        "gates",
        multiple=True,
        metavar="DEVICE[:PORT/udp]",
        callback=lambda ctx, param, values: [_gated_place(value) for value in values],
        help=text,
    )


@click.command()
@click.option("--drain", is_flag=True, help="Before stopping, move all sessions to other nodes. Not for sticky nodes.")
@click.option(
    "--no-gate", is_flag=True, help="Be a gateway without eBPF. If it is lost, its clients wait for an operator."
)
@click.option(
    "--hook",
    type=click.Path(exists=True, dir_okay=False, executable=True, resolve_path=True),
    metavar="PROGRAM",
    help="Be a gateway for any VPN. The program lets clients pass, or stops them.",
)
@gate_option("With --hook: let packets pass here only while this node holds its lease. Repeat it for each device.")
@click.option("--debug-faults", is_flag=True, help="Let the API cut connections to nodes. For demonstrations only.")
@click.option("--log-level", type=click.Choice(LOG_LEVELS), default="info", help="How much to log.")
@click.option("--log-format", type=click.Choice(LOG_FORMATS), default="text", help="Log text or JSON objects.")
@insecure_option
@common_options(node_option("Run the node that has this id.", required=True))
def run(
    target: Target,
    drain: bool,
    no_gate: bool,
    hook: str | None,
    gates: list[GatedPlace],
    debug_faults: bool,
    log_level: str,
    log_format: str,
    insecure: bool,
) -> None:
    """Run one node in the foreground.

    SIGTERM or SIGINT (Ctrl-C) stops the node in good order: it gives up its sessions, hands over the leadership and
    closes its files. Another signal, more than a second later, ends it at once. If the node fails for good, the exit
    status is 1 and the last line says why. If its gateway gives up for a reason that may pass, the exit status is 75,
    and a restart may help. The node waits for an address, a network device, a name server or a clock that is late.

    With a table [wireguard] in cluster.conf the node is a gateway, unless it is a witness. That needs root rights.

    With --hook the node is a gateway for OpenVPN, strongSwan or any other VPN. Name the device of the VPN and the port
    at which its clients arrive:

    \b
      raftstore run --node vpn-1 --hook ./openvpn-hook --gate tun0 --gate eth0:1194/udp

    If a service manager has set NOTIFY_SOCKET, the node tells it when it is ready and when it stops. If WATCHDOG_USEC
    is set too, the node tells it all the time that it does not hang.

    \b
      raftstore run --config cluster.conf --node vpn-1
    """
    config, [node] = target.config, target.nodes
    gateway = _gateway_maker(config, node, hook, gates, has_gate=not no_gate)
    configure_logging(node.id, log_level, log_format)
    devices = [place.device for place in gates]
    if config.wireguard is not None:
        devices = [config.wireguard.outer, config.wireguard.inner]
    work = serve(
        config, node.id, drain=drain, debug_faults=debug_faults, insecure=insecure, gateway=gateway, devices=devices
    )
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        try:
            failure = runner.run(work)
        except GaveUpError as problem:
            raise Failure(f"{node.id}: {problem}", TRY_AGAIN) from None
    if failure is not None:
        raise Failure(f"{node.id}: {failure}")


def _gated_place(text: str) -> GatedPlace:
    """Read a value of --gate."""
    match = re.fullmatch(r"([^\s/:]{1,15})(?::(\d{1,5})/(udp|tcp))?", text)
    if match is None or not 0 < int(match[2] or 1) < 1 << 16:
        raise click.BadParameter(f"{text!r} is neither a device, such as tun0, nor one with a port: eth0:1194/udp")
    return GatedPlace(match[1]) if match[2] is None else GatedPlace(match[1], int(match[2]), match[3])


def _gateway_maker(
    config: ClusterConfig, node: NodeConfig, hook: str | None, gates: list[GatedPlace], *, has_gate: bool
) -> Callable[[Node], Gateway | Hook] | None:
    """Return what makes the gateway of --hook or of cluster.conf, or None if the node is none.

    If the options do not fit together, say what is wrong.
    """
    is_witness = node.role == WITNESS
    if hook is None:
        if gates:
            raise click.UsageError("--gate needs --hook. A WireGuard gateway finds its devices in cluster.conf.")
        if is_witness or config.wireguard is None:
            return None
        from raftstore.wireguard.gateway import WireguardGateway

        return partial(WireguardGateway, settings=config.wireguard, gate=Gate.open if has_gate else None)
    if is_witness:
        raise click.UsageError("This node is a witness, which serves no clients. Leave --hook out.")
    if config.wireguard is not None:
        raise click.UsageError("The table [wireguard] in cluster.conf makes a gateway already. Remove it, or --hook.")
    if config.is_sticky:
        raise click.UsageError('--hook needs strategy = "shared", because sticky sessions never move.')
    if gates and all(place.port is None for place in gates):
        raise click.UsageError(
            "Name the port of the VPN too, such as --gate eth0:1194/udp. Otherwise a dead gateway would go on to "
            "answer its clients, and they would never leave it."
        )
    return partial(Hook, program=hook, places=gates if has_gate else [])


async def serve(
    config: ClusterConfig,
    node_id: str,
    *,
    drain: bool = False,
    debug_faults: bool = False,
    insecure: bool = False,
    beside: Callable[[Node], AbstractAsyncContextManager[object]] = nullcontext,
    gateway: Callable[[Node], Gateway | Hook] | None = None,
    devices: Sequence[str] = (),
) -> str | None:
    """Run the node and its API until a signal comes, or until the node has failed for good.

    Returns None after a signal, and otherwise the reason of the failure. If the node cannot start, its error is raised.
    What is only not ready yet is waited for. If a gateway stops although its node is sound, GaveUpError is raised.

    `beside` is entered for as long as the node runs. `gateway` makes the gateway that serves the node's clients, and
    `devices` are the network devices that it needs.
    """
    stop = asyncio.Event()
    _stop_on_signals(stop)
    calm_collector()
    raise_descriptor_limit()
    boot = Boot(node_id, stop, lambda status: _notify(f"STATUS={status}"))
    feeding = asyncio.create_task(_feed_watchdog())
    try:
        if not insecure:
            await boot.wait_for_clock(config.node(node_id).cert)
        while not stop.is_set():
            node = Node(config, node_id, insecure=insecure, own_thread=False, wait_for_address=True)
            try:
                serving = await _start(node, gateway)
            except NotReadyYet as problem:
                await boot.wait_after(str(problem), devices)
            else:
                boot.end()
                return await _serve_until(stop, node, serving, beside, drain=drain, debug_faults=debug_faults)
        return None
    finally:
        feeding.cancel()


async def _start(node: Node, gateway: Callable[[Node], Gateway | Hook] | None) -> Node | Gateway | Hook:
    """Start the node, and its gateway if it has one. Returns the one that serves. After an error nothing runs."""
    if gateway is None:
        node.on_assigned(Resumer(node))
        await node.start(wait_ms=None)  # do not wait, so that the API can tell operators that the node is catching up
        return node
    serving = gateway(node)
    await node.start(wait_ms=None)
    try:
        serving.old_gate = Gate.left_behind(node.node_id)
        await serving.start()
    except BaseException as problem:
        await node.stop()
        if isinstance(problem, NotReadyYet) and isinstance(serving, Gateway):
            await serving.close()  # The next attempt opens its sockets anew.
        if isinstance(problem, HookError) and not isinstance(problem, HookMissingError):
            raise GaveUpError(str(problem)) from None  # The VPN may be starting too, or hang for a while.
        raise
    return serving


async def _serve_until(
    stop: asyncio.Event,
    node: Node,
    serving: Node | Gateway | Hook,
    beside: Callable[[Node], AbstractAsyncContextManager[object]],
    *,
    drain: bool,
    debug_faults: bool,
) -> str | None:
    """Serve the API of a node that runs, until `stop` is set or something fails. Then stop the node."""
    try:
        async with beside(node), AdminServer(node, debug_faults=debug_faults, wait_for_address=True):
            ready = asyncio.create_task(_tell_when_ready(node))
            failed = asyncio.create_task(serving.wait_failed())
            stopped = asyncio.create_task(stop.wait())
            await asyncio.wait({failed, stopped}, return_when=asyncio.FIRST_COMPLETED)
            for task in (ready, stopped):
                task.cancel()
            why = failed.result() if failed.done() else None
            failed.cancel()
            # Asked before the stop, in which a gateway may give up only because its node has failed.
            has_given_up = not isinstance(serving, Node) and serving.has_given_up
            _notify("STOPPING=1")
            # The node stops before `beside` and the API do. The data path has to hear that it may no longer act, and
            # operators can watch a drain.
            await serving.stop(drain=drain and why is None)
    finally:
        await node.stop()
    if why is not None and has_given_up:
        raise GaveUpError(why)
    return why


def raise_descriptor_limit() -> None:
    """Let this process open as many files and sockets as it may, up to DESCRIPTORS_MAX."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = DESCRIPTORS_MAX if hard == resource.RLIM_INFINITY else min(hard, DESCRIPTORS_MAX)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def _stop_on_signals(stop: asyncio.Event) -> None:
    loop = asyncio.get_running_loop()
    first_s = 0.0

    def on_signal(number: signal.Signals) -> None:
        nonlocal first_s
        if not stop.is_set():
            first_s = loop.time()
            log.info("%s came, so the node stops in good order", number.name)
            stop.set()
        elif loop.time() - first_s > SAME_SIGNAL_S:
            log.warning("%s came again, so the process ends at once", number.name)
            os._exit(ERROR)

    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, on_signal, number)


async def _tell_when_ready(node: Node) -> None:
    polls = 0
    while not (now := node.status())["ready"]:  # This depends on many things, and none has an event.
        if now["is_witness"] and now["quorum"]:
            break  # It only votes, so it never takes operations.
        polls += 1
        if polls == LATE_POLLS:
            log.info("%s is not ready yet: %s", node.node_id, now["not_ready"])
        await asyncio.sleep(READY_POLL_S)
    log.info("%s is ready", node.node_id)
    _notify("READY=1")


async def _feed_watchdog() -> None:
    """Tell the service manager again and again that the event loop turns, if it wants to know."""
    every_s = int(os.environ.get("WATCHDOG_USEC", "0")) / 2_000_000
    while every_s:
        _notify("WATCHDOG=1")
        await asyncio.sleep(every_s)


def _notify(state: str) -> None:
    """Tell the service manager about a change of state (sd_notify), if there is a service manager."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    if address.startswith("@"):
        address = "\0" + address[1:]
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify:
            notify.connect(address)
            notify.send(state.encode())
    except OSError as problem:
        log.warning("the service manager could not be told %s at NOTIFY_SOCKET=%s: %s", state, address, problem)


class Resumer:
    """Resumes the sessions that other nodes hand over to this one, without a binding.

    Their clients reattach when they come.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._tasks: set[asyncio.Task[None]] = set()

    def __call__(self, session: Session) -> None:
        if session.state is not SessionState.FROZEN or len(self._tasks) >= RESUMES_MAX:
            return  # A gateway in this process takes up the sessions that stay here.
        task = asyncio.get_running_loop().create_task(self._take_up(session))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _take_up(self, session: Session) -> None:
        try:
            await take_up(self._node, session, None)
        except RaftstoreError as outcome:
            log.info("session %s was handed over to this node, but not resumed: %s", session.session_id, outcome)


class JsonFormatter(logging.Formatter):
    """Makes one JSON object of each message: time, level, logger, node, message, and exception if there is one."""

    def __init__(self, node_id: str) -> None:
        super().__init__()
        self._node_id = node_id

    def format(self, record: logging.LogRecord) -> str:
        line = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "node": self._node_id,
            "message": record.getMessage(),
        }
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line)


def configure_logging(node_id: str, level: str, form: str) -> None:
    """Log everything to stderr in this form, from raftstore and from every library in this process."""
    handler = logging.StreamHandler(sys.stderr)
    if form == "json":
        handler.setFormatter(JsonFormatter(node_id))
    else:
        handler.setFormatter(logging.Formatter(f"%(asctime)s {node_id} %(levelname)s %(name)s: %(message)s"))
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
