"""`raftstore wireguard rotate-key` replaces the private key of the gateways."""

import asyncio
import signal
from collections.abc import Iterator

import click

from raftstore.cli.output import print_progress, show
from raftstore.cli.target import Target, api_command
from raftstore.manage.wireguard.clients import gateways_of
from raftstore.manage.wireguard.key_rotation import RotatedWireguardKey, rotate_wireguard_key
from raftstore.system.wording import counted

QUESTION = (
    "A new key disconnects ALL clients until a gateway has restarted and their files have the new public key. "
    "That includes you, if you are logged in through the tunnel. Continue?"
)


@click.command("rotate-key")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@api_command
def rotate_key(target: Target, yes: bool) -> None:
    """Replace the gateways' private key. This disconnects all clients.

    It generates a new server.key, re-encrypts all preshared keys with it, and rebuilds the bundles. You then install
    the bundles, restart the gateways, and put the new public key into each client's file. Clients keep their own keys
    and addresses.

    Run it in the directory that `raftstore init` created. If it is interrupted, run it there again. It does not
    generate another key while a running gateway lacks the new one. The old key is kept in a file next to server.key.
    To go back to it, copy that file to server.key.new, and rotate again.
    """
    rotated = asyncio.run(rotate_wireguard_key(target, confirm=None if yes else _ask, progress=print_progress))
    show(target.output, rotated._asdict(), *_next_steps(gateways_of(target).key, rotated))


def _ask() -> None:
    """Ask for confirmation. Ctrl-C must abort the prompt, but asyncio's handler would wait for the answer."""
    asyncio_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        click.confirm(QUESTION, abort=True, err=True)
    finally:
        signal.signal(signal.SIGINT, asyncio_handler)


def _next_steps(key_file: str, rotated: RotatedWireguardKey) -> Iterator[str]:
    yield f"{key_file} contains the new key. The cluster expects it for {counted(rotated.clients, 'client')}."
    if rotated.gateways:
        yield "\nA gateway serves no clients until it restarts with that key. Do this one gateway at a time:"
    for node_id, command in rotated.gateways.items():
        yield f"  {command}" if command else f"  Copy {key_file} to {node_id}."
        yield f"  On {node_id}: systemctl restart raftstore@{node_id}"
    yield "\nEach client stays disconnected until you replace this line in the [Peer] section of its file:"
    yield f"  PublicKey = {rotated.public_key}"
    yield "\nUpdate each copy of this directory, and save a new backup."
