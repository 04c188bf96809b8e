"""`raftstore wireguard probe` tries a gateway with real packets, as one of its clients."""

from __future__ import annotations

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
    """Read the values of a repeated option. Each may be a list."""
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
    help="Ping this host behind the gateway, which tries forwarding and the return path. May be repeated.",
)
@click.option(
    "--tunnel-address",
    "tunnel",
    multiple=True,
    metavar="ADDRESS",
    callback=_addresses,
    help="Ping the gateway at this one of its `tunnel_addresses`. May be repeated.",
)
@click.option("--endpoint", metavar="HOST[:PORT]", help="Send to this address. [default: Endpoint in FILE]")
@click.option(
    "--timeout",
    "timeout_s",
    type=Duration("s", 0.2, PROBE_TIMEOUT_MAX_S),
    default=PROBE_TIMEOUT_S,
    metavar="SECONDS",
    help=f"Spread {PROBE_TRIES} tries of the handshake over this time, and then those of the pings.",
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
    """Connect as a client, and tell whether packets pass.

    This makes a handshake, and sends the pings that you name through the tunnel. It works on any machine, without root
    rights, cluster.conf or certificates.

    FILE is the configuration of a client, or - for standard input. Add a client for this alone, and use its file for
    nothing else, because each probe takes over that client's session. No probe from the LAN proves the way from the
    Internet.

    \b
      raftstore wireguard add monitor > monitor.conf
      raftstore wireguard probe monitor.conf --ping 10.0.0.5

    \b
    Exit status:
      0  All steps have passed.
      1  There was no handshake.
      2  The command line or FILE has a mistake, so nothing was sent.
      6  The handshake has passed, but a ping was not answered.
    """
    client = read_client_file(file_or_stdin(file))
    place = None if endpoint is None else _endpoint(endpoint, client)
    report = probe_gateway(client, endpoint=place, tunnel=tunnel, inside=inside, timeout_s=timeout_s)
    status = _exit_status(report)
    data = {"passed": status == OK, "under_load": report.under_load, "steps": [step._asdict() for step in report.steps]}
    show(output, data, table_of(HEADINGS, map(_row, report.steps)), "", *_sentences(report))
    raise click.exceptions.Exit(status)


def _endpoint(text: str, client: ClientFile) -> Address:
    """Read --endpoint. Without a port it has that of the file."""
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
    notes = ["The gateway is under load, and has asked for a cookie."] if report.under_load else []
    if problems := [f"{step.step} {step.target}: {step.problem}" for step in report.steps if step.problem]:
        return [*notes, *problems]
    if any(step.step == "forwarding" for step in report.steps):
        return [*notes, "Packets pass through the gateway, and their answers come back."]
    return [*notes, "The gateway answers. Forwarding was not tried: name a host behind it with --ping."]
