"""`raftstore wireguard` adds, shows, moves and removes the clients of WireGuard gateways."""

from __future__ import annotations

import asyncio
import time

import click

from raftstore.cli.output import show, table_of
from raftstore.cli.target import Target, api_command
from raftstore.manage.wireguard import (
    WireguardClient,
    add_wireguard_client,
    list_wireguard_clients,
    move_wireguard_client,
    remove_wireguard_client,
)
from raftstore.manage.wording import duration
from raftstore.wireguard.clients import qr_code

HEADINGS = ("CLIENT", "ADDRESS", "GATEWAY", "EPOCH", "ENDPOINT", "LAST HANDSHAKE", "LAST MOVE")


@click.group()
def wireguard() -> None:
    """Add, show, move and remove the clients of WireGuard gateways.

    \b
      raftstore wireguard add alice > alice.conf
      raftstore wireguard list
      raftstore wireguard move alice --to vpn-2
      raftstore wireguard remove alice
    """


_name = click.argument("name", metavar="CLIENT")


@wireguard.command()
@_name
@click.option("--qr", is_flag=True, help="Print a QR code for the WireGuard app of a phone.")
@click.option("--public-key", metavar="KEY", help="The client's public key, if it keeps its private key for itself.")
@click.option("--address", "wanted", multiple=True, help="The client's address. [default: the next free ones]")
@api_command
def add(target: Target, name: str, qr: bool, public_key: str | None, wanted: tuple[str, ...]) -> None:
    """Add a client, and print its configuration for the WireGuard program.

    All gateways know the client at once. The configuration contains its private key, which is stored nowhere else. So
    if it gets lost, remove the client and add it again.
    """
    if qr and public_key:
        raise click.UsageError("A QR code needs the private key, so use either --qr or --public-key.")
    if qr:
        qr_code("")  # Complain about a missing library before the client exists.
    added = asyncio.run(add_wireguard_client(target, name, public_key=public_key, addresses=wanted))
    text = added.configuration
    show(target.output, added._asdict(), _white_on_black(qr_code(text)) if qr else text.rstrip("\n"))


def _white_on_black(drawn: str) -> str:
    """Give a QR code its colours. On a light terminal it would be inverted, and the Android app cannot read that."""
    return "\n".join(click.style(line, fg="bright_white", bg="black") for line in drawn.splitlines())


@wireguard.command("list")
@api_command
def list_(target: Target) -> None:
    """Show all clients, the gateways that serve them, and for how long the tunnel was silent at the last move.

    The gateways tell the last two columns. Of one that does not answer, they are empty. A gateway with more than 1,000
    clients tells them of those that have come last. The real silence may have been much shorter, because a gateway
    looks once a second, and counts from the last sign of life of a lost one.
    """
    found = asyncio.run(list_wireguard_clients(target))
    show(target.output, {"clients": [client._asdict() for client in found]}, table_of(HEADINGS, map(_row, found)))


def _row(found: WireguardClient) -> tuple[object, ...]:
    move = _ago(found.arrived_at)
    if found.problem:
        move = f"cannot be served: {found.problem}"
    elif move and found.silent_s is not None:
        move += f", silent for less than {found.silent_s + 1} s"
    addresses = " ".join(found.addresses)
    return found.client, addresses, found.gateway, found.epoch, found.endpoint, _ago(found.last_handshake), move


def _ago(moment_s: int | None) -> str | None:
    if not moment_s:
        return None
    seconds = max(0, int(time.time() - moment_s))  # Gateways tell whole seconds only.
    return f"{duration(seconds * 1000)} ago" if seconds >= 10 else f"{seconds} s ago"


@wireguard.command()
@_name
@click.option("--to", required=True, metavar="NODE", help="The gateway that serves the client from now on.")
@api_command
def move(target: Target, name: str, to: str) -> None:
    """Let another gateway serve the client. Its connections go on."""
    moved = asyncio.run(move_wireguard_client(target, name, to))
    show(target.output, {"session": moved.as_dict()}, f"{moved.owner} serves {name} from now on.")


@wireguard.command()
@_name
@api_command
def remove(target: Target, name: str) -> None:
    """Remove a client. The gateways serve it no more.

    A gateway that is cut off serves it until its lease expires.
    """
    asyncio.run(remove_wireguard_client(target, name))
    show(target.output, {"removed": name}, f"{name} is removed.")
