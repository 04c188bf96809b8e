"""`raftstore wireguard` adds, shows, moves and removes the clients of WireGuard gateways.

Clients are entries of the table that all nodes share (`raftstore.wireguard.clients`). The gateways follow it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import click

from raftstore.cli.exits import Failure, refused
from raftstore.cli.output import duration, show, table_of
from raftstore.cli.status import ask_all
from raftstore.cli.target import Target, api_command
from raftstore.client import Client
from raftstore.config import Address, WireguardTable
from raftstore.errors import ConfigError, RaftstoreError, Rejected
from raftstore.types import Reason, Session, SessionState
from raftstore.wireguard import clients
from raftstore.wireguard.clients import CLIENTS, ClientEntry, clients_in

CHANGE_ATTEMPTS_MAX = 100  # Each failed attempt means that somebody else has changed the table.
PAGE = 1_000  # sessions in one answer
POLL_S = 0.1
SESSION_CHANGED = {Reason.VERSION_MISMATCH, Reason.SESSION_TERMINATED, Reason.SESSION_EXPIRED, Reason.SESSION_NOT_FOUND}
HEADINGS = ("CLIENT", "ADDRESS", "GATEWAY", "EPOCH", "ENDPOINT", "LAST HANDSHAKE", "LAST MOVE")

Edit = Callable[[Mapping[str, bytes]], dict[str, bytes | None]]  # gets the entries, and returns what to change
T = TypeVar("T")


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
    gateways = _gateways(target)
    clients.check_name(name)
    private_key = None if public_key else clients.new_key()
    key = clients.check_key(public_key) if public_key else clients.public_key(str(private_key))
    if key == (server_key := clients.public_key(clients.read_key(gateways.key))):
        raise refused("this is the key of the gateways. Use the one that belongs to the client.")
    if qr:
        clients.qr_code("")  # Complain about a missing library before the client exists.

    def edit(entries: Mapping[str, bytes]) -> dict[str, bytes | None]:
        present = clients_in(entries)
        if name in present:
            raise refused(f"{name} is a client already. Choose another name, or remove the client first.")
        for other, entry in present.items():
            if entry.key == key:
                raise refused(f"{other} has this key already. Each client needs its own.")
        taken = [address for entry in present.values() for address in entry.addresses]
        if wanted:
            addresses = clients.check_addresses(wanted, gateways.clients, taken)
        else:
            addresses = clients.free_addresses(gateways.clients, taken)
        return {CLIENTS + name: ClientEntry(key, addresses, server_key).pack()}

    changes = target.ask(lambda client: change_table(client, edit))
    entry = clients_in(changes)[name]
    text = clients.configuration(
        private_key,
        entry.addresses,
        server_key=server_key,
        endpoint=str(Address(gateways.address, gateways.port)),
        networks=dict.fromkeys((*gateways.clients, *gateways.networks)),
    )
    found = {"client": name, "addresses": entry.addresses, "public_key": key, "configuration": text}
    show(target.output, found, _white_on_black(clients.qr_code(text)) if qr else text.rstrip("\n"))


def _white_on_black(drawn: str) -> str:
    """Give a QR code its colours. On a light terminal it would be inverted, and the Android app cannot read that."""
    return "\n".join(click.style(line, fg="bright_white", bg="black") for line in drawn.splitlines())


def _gateways(target: Target) -> WireguardTable:
    """What cluster.conf says about the gateways."""
    if target.config.wireguard is None:
        problem = "the nodes are no WireGuard gateways. Add a table [wireguard], as docs/wireguard.md explains."
        raise ConfigError(f"{target.config_path}: wireguard: {problem}")
    return target.config.wireguard


def _unknown(name: str) -> Failure:
    return refused(f"there is no client {name}. `raftstore wireguard list` shows all.")


async def change_table(client: Client, edit: Edit) -> dict[str, bytes]:
    """Change the shared table, and return the new entries. If somebody else was faster, decide again."""
    for left in reversed(range(CHANGE_ATTEMPTS_MAX)):
        table = await client.read_table()
        changes = edit(table.entries)
        try:
            await client.change_table(table.version, changes)
            break
        except Rejected as refusal:
            if refusal.reason is not Reason.VERSION_MISMATCH or not left:
                raise
    return {name: value for name, value in changes.items() if value is not None}


@wireguard.command("list")
@api_command
def list_(target: Target) -> None:
    """Show all clients, the gateways that serve them, and for how long the tunnel was silent at the last move.

    The gateways tell the last two columns. Of one that does not answer, they are empty. A gateway with more than 1,000
    clients tells them of those that have come last. The real silence may have been much shorter, because a gateway
    looks once a second, and counts from the last sign of life of a lost one.
    """

    async def look(client: Client) -> list[dict[str, Any]]:
        found = clients_in((await client.read_table()).entries)
        living: dict[str, Session] = {}
        after = None
        while page := await client.list_sessions(limit=PAGE, after=after):
            living |= {each.session_id: each for each in page if each.state is not SessionState.TERMINATED}
            after = page[-1].session_id
        views = await ask_all(target)
        return [_described(name, entry, living.get(name), views) for name, entry in sorted(found.items())]

    _gateways(target)
    rows = target.ask(look)
    show(target.output, {"clients": rows}, table_of(HEADINGS, map(_row, rows)))


def _described(name: str, entry: ClientEntry, session: Session | None, views: dict[str, Any]) -> dict[str, Any]:
    """What the table, the session and the gateway say about a client.

    `views` holds the status of each node. A gateway's has an object `clients` with what it knows of those that it
    serves: the times `last_handshake` and `arrived_at`, and for how many seconds the tunnel was silent before it came.
    """
    owner = None if session is None else session.owner
    seen = views.get(owner or "", {}).get("clients", {}).get(name, {})
    return {
        "client": name,
        "addresses": entry.addresses,
        "public_key": entry.key,
        "gateway": owner,
        "epoch": None if session is None else session.epoch,
        "endpoint": None if session is None or session.binding is None else session.binding.remote,
        **{key: seen.get(key) for key in ("last_handshake", "arrived_at", "silent_s", "problem")},
    }


def _row(found: dict[str, Any]) -> tuple[Any, ...]:
    def ago(moment: float | None) -> str | None:
        seconds = max(0, int(time.time() - (moment or 0)))  # Gateways tell whole seconds only.
        return f"{duration(seconds * 1000) if seconds >= 10 else f'{seconds} s'} ago" if moment else None

    move, silent_s = ago(found["arrived_at"]), found["silent_s"]
    if move and silent_s is not None:
        move += f", silent for less than {silent_s + 1} s"
    known = found["client"], " ".join(found["addresses"]), found["gateway"], found["epoch"], found["endpoint"]
    return *known, ago(found["last_handshake"]), f"cannot be served: {found['problem']}" if found["problem"] else move


async def _session(client: Client, name: str) -> Session | None:
    """The client's session, unless it has ended."""
    try:
        session = await client.get(name)
    except Rejected as refusal:
        if refusal.reason is Reason.SESSION_NOT_FOUND:
            return None
        raise
    return None if session.state is SessionState.TERMINATED else session


@wireguard.command()
@_name
@click.option("--to", required=True, metavar="NODE", help="The gateway that serves the client from now on.")
@api_command
def move(target: Target, name: str, to: str) -> None:
    """Let another gateway serve the client. Its connections go on."""
    target.config.node(to)

    async def run(client: Client) -> Session:
        if CLIENTS + name not in (await client.read_table()).entries:
            raise _unknown(name)
        session = await _session(client, name)
        if session is None:
            raise refused(f"no gateway serves {name} now. `raftstore status` shows which nodes run.")
        if session.owner == to:
            raise refused(f"{to} serves {name} already.")
        if (now := await client.cluster_map()) and (member := now.member(to)) and not member.owns:
            raise refused(f"{to} is a witness, which serves no clients. Name a gateway.")
        async with target.client(target.config.node(session.owner)) as owner:
            version = session.state_version
            return await owner.migrate(name, expected_version=version, to=to, timeout_ms=target.timeout_ms)

    moved = target.ask(run)
    show(target.output, {"session": moved.as_dict()}, f"{moved.owner} serves {name} from now on.")


@wireguard.command()
@_name
@api_command
def remove(target: Target, name: str) -> None:
    """Remove a client. The gateways serve it no more.

    A gateway that is cut off serves it until its lease ends.
    """

    def leave(entries: Mapping[str, bytes]) -> dict[str, bytes | None]:
        if CLIENTS + name not in entries:
            raise _unknown(name)
        return {CLIENTS + name: None}

    async def run(client: Client) -> None:
        deadline = asyncio.get_running_loop().time() + target.timeout_s
        await change_table(client, leave)
        problem = await _end_session(client, name, deadline)
        if problem is not None:
            raise refused(
                f"{name} is no client any more, but its session has not ended yet: {problem}. Its gateway ends it when "
                f"it can. `raftstore session show {name}` tells whether it has."
            )

    target.ask(run)
    show(target.output, {"removed": name}, f"{name} is removed.")


async def _end_session(client: Client, name: str, deadline: float) -> str | None:
    """End the client's session before this time of the loop. Returns why that has failed, or None.

    Its gateway does the same if it can, so the session may change or end meanwhile.
    """
    problem = "the node did not answer in time"
    try:
        async with asyncio.timeout_at(deadline):
            while (session := await _session(client, name)) is not None:
                version = session.state_version
                try:
                    await client.terminate(name, expected_version=version, reason="REMOVED", operator=True)
                except Rejected as refusal:
                    problem = str(refusal)
                    if refusal.reason not in SESSION_CHANGED:
                        return problem
                    await asyncio.sleep(POLL_S)
    except TimeoutError:
        return problem
    except RaftstoreError as failure:
        return str(failure)
    return None
