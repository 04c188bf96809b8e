"""`raftstore wireguard import` and `export` move clients between a plain WireGuard server and the gateways."""

import asyncio

import click

from raftstore.cli.exits import DEGRADED
from raftstore.cli.output import fitted_table, print_progress, show
from raftstore.cli.private_output import make_stdout_private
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
@click.option("--dry-run", is_flag=True, help="Only show what the file contains. This needs no cluster.")
@click.option("--rules-moved", is_flag=True, help="Confirm that the gateways deny what the file's rules deny.")
@api_command
def import_(target: Target, file: str, dry_run: bool, rules_moved: bool) -> None:
    """Add the peers of a WireGuard server as clients.

    FILE is the server's wg-quick configuration, its systemd-networkd .netdev file, or wg-easy's wg0.json. Use - for
    stdin. Nothing in it is executed, so a file that denies packets or runs a script needs --rules-moved. So
    does an export that limits its clients to fewer networks than this cluster does.

    A peer keeps its PresharedKey, AllowedIPs, Endpoint and PersistentKeepalive, and a name in its comment becomes its
    name and label. A peer that PiVPN or wg-easy has disabled stays disabled, and wg-easy's expiry dates are kept.

    If the file has an error, nothing is changed. Existing clients are never modified, so you can repeat an interrupted
    import. An unusable AllowedIPs item, Endpoint or keepalive is reported and left out, and so is a peer that cannot be
    served at all, or whose key you have removed or replaced. The exit status is then 6, except in a dry run.

    \b
      raftstore wireguard import /etc/wireguard/wg0.conf --dry-run
      raftstore wireguard import /etc/wireguard/wg0.conf
    """
    if dry_run:
        result = preview_wireguard_import(file_or_stdin(file))
        parts = fitted_table(HEADINGS, [_row(peer, result) for peer in result.peers])
    else:
        source = file_or_stdin(file)
        result = asyncio.run(import_wireguard_clients(target, source, rules_moved=rules_moved, progress=print_progress))
        parts = []
    for warning in result.warnings:
        print_progress(f"warning: {warning}")
    for name, reason in result.left_out.items():
        print_progress(f"{name} {'would be' if dry_run else 'is'} left out: {reason}")
    for name, reasons in result.parts_left_out.items():
        for reason in reasons:
            print_progress(f"a part of {name} {'would be' if dry_run else 'is'} left out: {reason}")
    data = result._asdict() | {"peers": [peer._asdict() for peer in result.peers]}
    show(target.output, data, *parts, _summary(result, dry_run))
    if (result.left_out or result.parts_left_out) and not dry_run:
        raise click.exceptions.Exit(DEGRADED)


def _row(peer: WireguardPeer, result: WireguardImport) -> tuple[object, ...]:
    state = "disabled" if peer.disabled else "enabled"
    state += ", restricted" if peer.allow else ""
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
    parts = (
        f" Parts of {counted(len(result.parts_left_out), 'peer')} cannot be imported." if result.parts_left_out else ""
    )
    if dry_run:
        return f"{total}: {len(result.added)} to add, {left_out} to leave out.{parts} Nothing was changed."
    return f"{total}: {len(result.added)} added, {len(result.present)} already present, {left_out} left out.{parts}"


@click.command()
@click.option("--local", is_flag=True, help="Read the local node's copy, which may be out of date.")
@api_command
def export(target: Target, local: bool) -> None:
    """Print a wg-quick configuration that lets a single plain server serve all clients.

    It contains the gateways' private key and all preshared keys, so keep it secret. A stored value that wg-quick would
    reject, such as an invalid endpoint, is reported and left out.

    The server needs nftables, with which it limits its clients as the gateways do. Disabled and restricted clients are
    commented out, and `raftstore wireguard import` reads them back as they were.

    Without a majority, run it on a gateway with --local. That reads the node's disk, so the node need not be running.

    \b
      raftstore wireguard export > wg0.conf
    """
    if local:
        from raftstore.cli.own_data import with_own_data  # The other commands need not wait for this import.

        target = with_own_data(target)
    make_stdout_private()
    text = asyncio.run(export_wireguard_server(target, local=local, progress=print_progress))
    show(target.output, {"configuration": text}, text.rstrip("\n"))
