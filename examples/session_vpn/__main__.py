"""The example's command line."""

import asyncio
import itertools
import logging
import signal
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import click

import raftstore

from .arp import Arp
from .client import POOL_IS_FULL, Client
from .keys import NODES_FILE, NodeKeys, User, read_node_keys, read_user, write_keys
from .ledger import LEDGER_FILE, Ledger, bytes_by_user
from .probe import answer_the_check
from .protocol import parse_address
from .tun import GATEWAY, Tun

ECHO_EVERY_S = 1.0
FILE = click.Path(exists=True, dir_okay=False, path_type=Path)

tun_option = click.option("--tun", metavar="NAME", help="Pass IP packets through a new TUN device. Needs root.")
ledger_option = click.option(
    "--ledger",
    type=click.Path(dir_okay=False, path_type=Path),
    help=f"Book the bytes of each session that ends in this file. [default: {LEDGER_FILE} beside KEYS_FILE]",
)


@click.group()
def commands() -> None:
    """A small VPN on three raftstore nodes. It is a teaching example, and its protocol has not been reviewed."""


@commands.command()
def demo() -> None:
    """Run three nodes and a client on this machine, and repeatedly disrupt the client's node."""
    from .demo import show  # Only nodes need most of raftstore, so clients start without it.

    asyncio.run(show())


@commands.command()
def download() -> None:
    """Take a TCP download through roaming, a kill, a pause, a partition and a drain, in namespaces. Needs root."""
    from .download.faults import show
    from .download.wiretap import RunFailed

    try:
        asyncio.run(show())
    except RunFailed as problem:
        raise click.ClickException(str(problem)) from None


@commands.command()
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@click.argument("users", nargs=-1, required=True)
def keys(directory: Path, users: Sequence[str]) -> None:
    """Write new keys into DIRECTORY: nodes.keys for all nodes, and NAME.user for each user."""
    write_keys(directory, users)
    click.echo(f"Give {directory / NODES_FILE} to each node, and each file NAME.user to its user.")


@commands.command()
@click.argument("config", type=FILE)
@click.argument("node_id")
@click.argument("keys_file", type=FILE)
@tun_option
@click.option("--inner", metavar="DEVICE", help="With --tun, answer ARP for this node's clients on that device.")
@ledger_option
def node(config: Path, node_id: str, keys_file: Path, tun: str | None, inner: str | None, ledger: Path | None) -> None:
    """Run one node at its public_address in CONFIG. Without --tun it echoes each packet. SIGTERM drains it."""
    from .logs import log_to_stderr

    if inner is not None and tun is None:
        raise click.UsageError("--inner needs --tun")
    log_to_stderr(node_id)
    embedded = raftstore.Node(raftstore.ClusterConfig.load(config), node_id)
    asyncio.run(run_node(embedded, read_node_keys(keys_file), open_ledger(ledger, keys_file), tun, inner))


def open_ledger(path: Path | None, keys_file: Path) -> Ledger:
    return Ledger(path or keys_file.with_name(LEDGER_FILE))


async def run_node(
    node: raftstore.Node, keys: NodeKeys, ledger: Ledger, tun_name: str | None, inner: str | None
) -> None:
    from .server import Server, public_address

    address = public_address(node.config, node.node_id)
    tun = None if tun_name is None else Tun(tun_name)
    if tun is not None:
        tun.add_address(str(GATEWAY.ip))
    arp = None if inner is None else Arp(inner)
    server = Server(partial(raftstore.SessionHost, node), address, keys, ledger, tun, arp)
    await server.listen()
    await node.start(wait_ms=None)  # A new cluster waits for its bootstrap, however long that takes.
    failure = asyncio.create_task(node.wait_failed())
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, failure.cancel)
    await asyncio.wait([failure])
    await node.stop(drain=failure.cancelled())
    await server.finish()
    if not failure.cancelled():
        raise click.ClickException(failure.result())


@commands.command()
@click.argument("config", type=FILE)
@click.argument("node_id")
@click.argument("keys_file", type=FILE)
@ledger_option
def worker(config: Path, node_id: str, keys_file: Path, ledger: Path | None) -> None:
    """Run one of several workers alongside `raftstore run`. It echoes each packet. SIGTERM hands off its clients."""
    from .logs import log_to_stderr
    from .worker import run_worker

    log_to_stderr(node_id, "%(name)s, worker %(process)d")
    cluster = raftstore.ClusterConfig.load(config)
    asyncio.run(run_worker(cluster, node_id, read_node_keys(keys_file), open_ledger(ledger, keys_file)))


@commands.command()
@click.argument("ledgers", type=FILE, nargs=-1, required=True)
def usage(ledgers: Sequence[Path]) -> None:
    """Print the bytes of each user's ended sessions, from the LEDGERS of all nodes."""
    for user, passed_bytes in sorted(bytes_by_user(ledgers).items()):
        click.echo(f"{user} {passed_bytes}")


@commands.command()
@click.argument("user_file", type=FILE)
@click.argument("nodes", nargs=-1, required=True, type=str)
@tun_option
def client(user_file: Path, nodes: Sequence[str], tun: str | None) -> None:
    """Log in at one of the NODES, such as 192.0.2.1:4500. Without --tun, send a packet a second and print its echo."""
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    for address in nodes:
        parse_address(address)
    user = read_user(user_file)
    click.echo(f"Logging in as {user.name}. A node that does not know the key will not respond.")
    reason = asyncio.run(run_echo(user, nodes) if tun is None else run_tunnel(user, nodes, Tun(tun)))
    if reason == POOL_IS_FULL:
        raise click.ClickException("all inner addresses are taken; try again later")
    raise click.ClickException(f"the session has ended ({reason}); start the client again to log in")


async def run_tunnel(user: User, nodes: Sequence[str], tun: Tun) -> str:
    client = Client(user, nodes, tun.write, tun.add_address)
    tun.on_packet(client.send)
    return await client.run()


async def run_echo(user: User, nodes: Sequence[str]) -> str:
    client = Client(user, nodes, lambda packet: click.echo(f"{client.node} echoes {packet.decode()}"))
    session = asyncio.create_task(client.run())
    numbers = itertools.count(1)
    while not session.done():
        await asyncio.wait([session], timeout=ECHO_EVERY_S)
        client.send(f"packet {next(numbers)}".encode())
    return session.result()


@commands.command()
@click.argument("user_file", type=FILE)
def probe(user_file: Path) -> None:
    """Run a client that is driven by `python -m jepsen_like check`."""
    asyncio.run(answer_the_check(read_user(user_file)))


def main() -> None:
    try:
        commands(prog_name="python -m examples.session_vpn")
    except (OSError, ValueError, raftstore.RaftstoreError) as problem:
        sys.exit(f"Error: {problem}")


if __name__ == "__main__":
    main()
