"""`raftstore wireguard probe` tests a gateway with real packets, as one of its clients."""

from ipaddress import ip_address

import click

from raftstore.cli.exits import DEGRADED, ERROR, OK
from raftstore.cli.output import show, table_of
from raftstore.cli.target import file_or_stdin, output_option
from raftstore.config import Address
from raftstore.config.pasted_addresses import read_endpoint
from raftstore.config.typed_values import read_list
from raftstore.manage.wireguard.probing import (
    PROBE_TIMEOUT_MAX_S,
    PROBE_TIMEOUT_S,
    PROBE_TRIES,
    ProbeReport,
    ProbeStep,
    probe_gateway,
)
from raftstore.system.time_options import Duration
from raftstore.wireguard.probe import packets
from raftstore.wireguard.server_files.of_client import ClientFile, read_client_file

HEADINGS = ("STEP", "TARGET", "RESULT", "RTT", "TRIES")


def _addresses(_context: click.Context, option: click.Parameter, texts: tuple[str, ...]) -> list[packets.Address]:
    """Parse the values of a repeated option. Each may be a list."""
    items = read_list(option.opts[0], texts)
    try:
        return [ip_address(item) for item in items]
    except ValueError as problem:
        raise click.BadParameter(f"{problem}. Write one like 10.0.0.5 or fd00::5.") from None


@click.command()
@click.argument("file", metavar="FILE")
@click.option(
    "--ping",
    "inside",
    multiple=True,
    metavar="ADDRESS",
    callback=_addresses,
    help="Ping this host behind the gateway, to test forwarding and the return path. May be repeated.",
)
@click.option(
    "--tunnel-address",
    "tunnel",
    multiple=True,
    metavar="ADDRESS",
    callback=_addresses,
    help="Ping the gateway at this address from its `tunnel_addresses`. May be repeated.",
)
@click.option("--endpoint", metavar="HOST[:PORT]", help="Send to this address. [default: Endpoint in FILE]")
@click.option(
    "--timeout",
    "timeout_s",
    type=Duration("s", 0.2, PROBE_TIMEOUT_MAX_S),
    default=PROBE_TIMEOUT_S,
    metavar="SECONDS",
    help=f"The time allowed for the handshake, and again for the pings. Each is tried {PROBE_TRIES} times.",
)
@output_option
def probe(
    file: str,
    *,
    inside: list[packets.Address],
    tunnel: list[packets.Address],
    endpoint: str | None,
    timeout_s: float,
    output: str,
) -> None:
    """Connect as a client, and report whether packets pass.

    This performs a handshake, and sends the given pings through the tunnel. It works on any machine, and needs no root
    privileges, cluster.conf or certificates.

    FILE is a client's configuration, or - for stdin. Use a dedicated client, because each probe takes over that
    client's session. A probe from the LAN does not prove that the gateway is reachable from the Internet.

    \b
      raftstore wireguard add monitor --file monitor.conf
      raftstore wireguard probe monitor.conf --ping 10.0.0.5

    \b
    Exit status:
      0  All steps passed.
      1  There was no handshake.
      2  The command line or FILE is invalid, so nothing was sent.
      6  The handshake succeeded, but a ping was not answered.
    """
    client = read_client_file(file_or_stdin(file))
    place = None if endpoint is None else _endpoint(endpoint, client)
    report = probe_gateway(client, endpoint=place, tunnel=tunnel, inside=inside, timeout_s=timeout_s)
    status = _exit_status(report)
    data = {"passed": status == OK, "under_load": report.under_load, "steps": [step._asdict() for step in report.steps]}
    show(output, data, table_of(HEADINGS, map(_row, report.steps)), "", *_sentences(report))
    raise click.exceptions.Exit(status)


def _endpoint(text: str, client: ClientFile) -> Address:
    """Parse --endpoint. The port defaults to the one in the file."""
    try:
        return read_endpoint(text, client.endpoint.port if client.endpoint else None, allows_zone=True)
    except ValueError as problem:
        raise click.BadParameter(str(problem), param_hint="'--endpoint'") from None


def _exit_status(report: ProbeReport) -> int:
    handshake, *pings = report.steps
    if handshake.result != "passed":
        return ERROR
    return OK if all(ping.result == "passed" for ping in pings) else DEGRADED


def _row(step: ProbeStep) -> tuple[object, ...]:
    rtt = None if step.rtt_ms is None else f"{step.rtt_ms:.1f} ms"
    return step.step, step.target, step.result, rtt, step.tries or None


def _sentences(report: ProbeReport) -> list[str]:
    notes = ["The gateway is under load, and asked for a cookie."] if report.under_load else []
    if problems := [f"{step.step} {step.target}: {step.problem}" for step in report.steps if step.problem]:
        return [*notes, *problems]
    if any(step.step == "forwarding" for step in report.steps):
        return [*notes, "Packets pass through the gateway, and the replies come back."]
    return [*notes, "The gateway answers. Forwarding was not tested: name a host behind it with --ping."]
