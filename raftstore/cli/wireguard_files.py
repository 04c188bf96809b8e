"""`raftstore wireguard import` and `export` move clients between a plain WireGuard server and the gateways."""

from __future__ import annotations

import asyncio

import click

from raftstore.cli.exits import DEGRADED
from raftstore.cli.output import fitted_table, print_progress, show
from raftstore.cli.target import Target, api_command, file_or_stdin
from raftstore.manage.wireguard.server_files import (
    WireguardImport,
    WireguardPeer,
    export_wireguard_server,
    import_wireguard_clients,
    preview_wireguard_import,
)
from raftstore.system.wording import counted
from raftstore.wireguard.clients.entry import printable

HEADINGS = ("CLIENT", "LABEL", "ALLOWED IPS", "PRESHARED KEY", "ENDPOINT", "KEEPALIVE", "STATE")


@click.command("import")
@click.argument("file", metavar="FILE")
@click.option("--dry-run", is_flag=True, help="Only show what the file holds. This needs no cluster.")
@api_command
def import_(target: Target, file: str, dry_run: bool) -> None:
    """Add the peers of a WireGuard server as clients.

    FILE is the server's file for wg-quick, its .netdev for systemd-networkd, or wg0.json of wg-easy. With - it is
    standard input. No line of it is run.

    A file with an error changes nothing. Clients that exist stay as they are, so an interrupted import can be typed
    again. An item of AllowedIPs, an Endpoint or a keepalive that cannot be taken is named and left out, and so is a
    peer that cannot be served at all. Then the exit status is 6, except in a dry run.

    \b
      raftstore wireguard import /etc/wireguard/wg0.conf --dry-run
      raftstore wireguard import /etc/wireguard/wg0.conf
    """
    if dry_run:
        result = preview_wireguard_import(file_or_stdin(file))
        parts = fitted_table(HEADINGS, [_row(peer, result) for peer in result.peers])
    else:
        result = asyncio.run(import_wireguard_clients(target, file_or_stdin(file), progress=print_progress))
        parts = []
    for warning in result.warnings:
        print_progress(f"warning: {warning}")
    for name, reason in result.left_out.items():
        print_progress(f"{name} {'would be' if dry_run else 'is'} left out: {reason}")
    for name, reasons in result.parts_left_out.items():
        for reason in reasons:
            print_progress(f"a part of {name} {'would be' if dry_run else 'is'} left out: {reason}")
    data = result._asdict() | {"peers": [peer._asdict() for peer in result.peers]}
    data["parts_left_out"] = result.parts_left_out
    show(target.output, data, *parts, _summary(result, dry_run))
    if (result.left_out or result.parts_left_out) and not dry_run:
        raise click.exceptions.Exit(DEGRADED)


def _row(peer: WireguardPeer, result: WireguardImport) -> tuple[object, ...]:
    state = "disabled" if peer.disabled else "enabled"
    state += ", in part" if peer.name in result.parts_left_out else ""
    return (
        peer.name,
        peer.label and printable(peer.label),
        " ".join(peer.allowed_ips),
        peer.has_preshared_key,
        peer.endpoint,
        peer.keepalive,
        "left out" if peer.name in result.left_out else state,
    )


def _summary(result: WireguardImport, dry_run: bool) -> str:
    total = counted(len(result.peers), "peer")
    left_out = len(result.left_out)
    parts = f" Parts of {counted(len(result.parts_left_out), 'peer')} cannot be taken." if result.parts_left_out else ""
    if dry_run:
        return f"{total}: {len(result.added)} to add, {left_out} to leave out.{parts} Nothing was changed."
    return f"{total}: {len(result.added)} added, {len(result.present)} there already, {left_out} left out.{parts}"


@click.command()
@click.option("--local", is_flag=True, help="Read the copy of the node on this machine. It may be old.")
@api_command
def export(target: Target, local: bool) -> None:
    """Print a file for wg-quick, with which one plain server serves all clients.

    It holds the private key of the gateways and all preshared keys, so let nobody else read it. Disabled clients are
    commented out, and `raftstore wireguard import` reads them back. A stored value that would stop wg-quick, such as
    an impossible endpoint, is left out and named.

    Without a majority, type it on a gateway with --local. That reads the node's disk, so the node need not run.

    \b
      (umask 077; raftstore wireguard export > wg0.conf)
    """
    if local:
        from raftstore.cli.own_data import with_own_data  # The other commands need not wait for this import.

        target = with_own_data(target)
    text = asyncio.run(export_wireguard_server(target, local=local, progress=print_progress))
    show(target.output, {"configuration": text}, text.rstrip("\n"))
