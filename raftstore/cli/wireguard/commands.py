"""`raftstore wireguard` manages the clients of WireGuard gateways."""

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path

import click

from raftstore.cli.empty_values import MayBeEmpty
from raftstore.cli.help import TaskGroup
from raftstore.cli.output import console, print_progress, show
from raftstore.cli.private_output import make_stdout_private
from raftstore.cli.target import Option, Target, api_command, file_or_stdin
from raftstore.cli.wireguard.asking import ask_before_withdrawing, set_client, yes_option
from raftstore.cli.wireguard.files import export, import_
from raftstore.cli.wireguard.key import rotate_key
from raftstore.cli.wireguard.output import ClientFilePath, client_output
from raftstore.cli.wireguard.probe import probe
from raftstore.cli.wireguard.settings import client_settings
from raftstore.cli.wireguard.table import client_table
from raftstore.config.tables import FLOATING
from raftstore.manage.wireguard.changing import client_change
from raftstore.manage.wireguard.clients import (
    add_wireguard_client,
    client_with_configuration,
    disable_wireguard_client,
    enable_wireguard_client,
    remove_wireguard_client,
)
from raftstore.manage.wireguard.expired import enable_wireguard_clients_expired_early, remove_expired_wireguard_clients
from raftstore.manage.wireguard.listing import list_wireguard_clients
from raftstore.manage.wireguard.moves import move_wireguard_address, move_wireguard_client
from raftstore.system.time_options import ComingTime, Duration
from raftstore.system.wording import counted
from raftstore.wireguard.clients.entry import KEEPALIVE_S_MAX, printable
from raftstore.wireguard.server_files.reading import read_key_file


@click.group(
    cls=TaskGroup,
    tasks={
        "Manage clients": ("add", "list", "show", "set", "disable", "enable", "remove"),
        "Test and operate the VPN": ("probe", "move", "client-settings", "rotate-key"),
        "Migrate from or to a plain WireGuard server": ("import", "export"),
    },
)
def wireguard() -> None:
    """Manage the clients of WireGuard gateways.

    \b
      raftstore wireguard add alice --file alice.conf
      raftstore wireguard list
      raftstore wireguard disable alice
      raftstore wireguard remove alice
    """


_name = click.argument("name", metavar="CLIENT")
_optional_name = click.argument("name", metavar="[CLIENT]", required=False)


def _client_options(removable: type[click.Option]) -> Option:
    """Return the options of `add` and `set`. `removable` is the class for those that `set` can clear."""
    options = (
        click.option(
            "--file",
            "path",
            type=ClientFilePath(path_type=Path, readable=False),
            metavar="FILE",
            help="Write the configuration to a new file that only its owner can read.",
        ),
        click.option("--qr", is_flag=True, help="Print a QR code for the WireGuard phone app."),
        click.option("--label", cls=MayBeEmpty, metavar="TEXT", help="Free text that `list` shows next to the name."),
        click.option(
            "--public-key", metavar="KEY", help="The client's public key, if it generates its own private key."
        ),
        click.option("--preshared-key", is_flag=True, help="Give the client a new preshared key."),
        click.option(
            "--preshared-key-file", metavar="FILE", help="Read its preshared key from this file, or from stdin with -."
        ),
        click.option(
            "--address",
            "wanted",
            cls=removable,
            multiple=True,
            help="The client's address. By default, `add` assigns the next free one.",
        ),
        click.option(
            "--network",
            "networks",
            cls=removable,
            multiple=True,
            metavar="CIDR",
            help="A network behind the client. May be repeated.",
        ),
        click.option(
            "--endpoint",
            cls=removable,
            metavar="HOST:PORT",
            help="Where the gateway connects to the client. By default it waits for the client.",
        ),
        click.option(
            "--keepalive",
            cls=removable,
            type=Duration("s", 0, KEEPALIVE_S_MAX, whole=True),
            metavar="SECONDS",
            help="How often the gateway sends the client a keepalive.",
        ),
        click.option(
            "--expires",
            cls=removable,
            type=ComingTime(),
            metavar="TIME",
            help='When to disable the client, such as 30d, "2027-03-31 18:00" or never. A date alone means 00:00.',
        ),
        click.option(
            "--allow",
            multiple=True,
            metavar="DESTINATION",
            help="Let it reach only this and DNS, such as 10.0.0.20:443/tcp or 10.0.1.0/24. May be repeated.",
        ),
        click.option(
            "--exclude",
            multiple=True,
            metavar="CIDR",
            help="Take this network out of the larger ones in --allow. May be repeated.",
        ),
    )

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


@wireguard.command()
@_name
@_client_options(click.Option)
@api_command
def add(
    target: Target,
    name: str,
    *,
    path: Path | None,
    qr: bool,
    label: str | None,
    public_key: str | None,
    preshared_key: bool,
    preshared_key_file: str | None,
    wanted: tuple[str, ...],
    networks: tuple[str, ...],
    endpoint: str | None,
    keepalive: int | None,
    expires: int | None,
    allow: tuple[str, ...],
    exclude: tuple[str, ...],
) -> None:
    """Add a client, and print or save its WireGuard configuration.

    The gateways serve the client within timing.lease_ttl_ms. The configuration contains its private key, which is not
    stored anywhere else. If it is lost, `raftstore wireguard set --new-key` generates a new one.

    --file is written before the client is added, and stays if the outcome is unknown. Without it, the configuration is
    printed afterwards, also if the outcome is unknown.

    \b
      raftstore wireguard add alice --file alice.conf
      raftstore wireguard add north --network 192.168.7.0/24 \\
          --endpoint north.example.org:51820 --keepalive 25
    """
    if qr and public_key:
        raise click.UsageError("A QR code needs the private key, so use either --qr or --public-key.")
    secret = _preshared_key(preshared_key, preshared_key_file)
    adding = partial(
        add_wireguard_client,
        target,
        name,
        public_key=public_key,
        addresses=wanted,
        label=label,
        preshared_key=secret,
        networks=networks,
        endpoint=endpoint,
        keepalive=keepalive,
        expires_at=expires,
        allow=allow or None,
        exclude=exclude or None,
        progress=print_progress,
    )
    with client_output(target.output, qr=qr, path=path, has_new_key=not public_key) as output:
        output.deliver(asyncio.run(adding(before_commit=output.before_commit)))


@wireguard.command("set")
@_name
@_client_options(MayBeEmpty)
@click.option(
    "--new-key", is_flag=True, help="Replace its key pair, and any preshared key. Its old file stops working."
)
@click.option("--no-preshared-key", is_flag=True, help="Remove its preshared key.")
@click.option("--no-exclusions", is_flag=True, help="Remove the exclusions from its access list.")
@click.option("--unrestricted", is_flag=True, help="Remove its whole access list.")
@yes_option
@api_command
def set_(
    target: Target,
    name: str,
    *,
    path: Path | None,
    qr: bool,
    label: str | None,
    public_key: str | None,
    preshared_key: bool,
    preshared_key_file: str | None,
    wanted: tuple[str, ...],
    networks: tuple[str, ...],
    endpoint: str | None,
    keepalive: int | None,
    expires: int | None,
    allow: tuple[str, ...],
    exclude: tuple[str, ...],
    new_key: bool,
    no_preshared_key: bool,
    no_exclusions: bool,
    unrestricted: bool,
    yes: bool,
) -> None:
    """Change a client, and print its configuration unless only its label, expiry date or access list changes.

    Settings that you omit are kept. --address, --network, --allow and --exclude replace all their previous values, and
    "" clears any value but the last two. A new label or date does not interrupt the tunnel. Any other change does, for
    up to timing.lease_ttl_ms. A new date re-enables an expired client.

    A new key is in its --file, or on the terminal, before it takes effect. A pipe gets it afterwards, also if the
    outcome is unknown. If you are logged in with SSH through this client, the command asks before it interrupts the
    tunnel or brings its expiry forward.

    \b
      raftstore wireguard set alice --label "Alice's phone"
      raftstore wireguard set alice --new-key --qr
      raftstore wireguard set guest --expires 7d --allow 10.0.0.20:443/tcp
      raftstore wireguard set guest --allow 0.0.0.0/0 --exclude 10.0.0.0/24
      raftstore wireguard set office --network 192.168.7.0/24 --endpoint ""
    """
    if qr and not new_key:
        raise click.UsageError("A QR code needs the private key, which is not stored anywhere. Add --new-key.")
    if path and not new_key:
        raise click.UsageError("--file needs --new-key, because the client's private key is not stored anywhere.")
    if new_key and public_key:
        raise click.UsageError("Use either --new-key, which generates a key pair, or --public-key.")
    secret = _preshared_key(preshared_key, preshared_key_file)
    if secret and no_preshared_key:
        raise click.UsageError("Either give it a preshared key, or use --no-preshared-key.")
    if (allow or exclude) and unrestricted:
        raise click.UsageError(f"Use either {'--allow' if allow else '--exclude'} or --unrestricted.")
    if exclude and no_exclusions:
        raise click.UsageError("Use either --exclude or --no-exclusions.")
    changes_list = allow or exclude or no_exclusions or unrestricted
    has_flag = secret or no_preshared_key or new_key or public_key or wanted or networks or changes_list
    if not has_flag and all(value is None for value in (label, endpoint, keepalive, expires)):
        raise click.UsageError("Specify what to change, such as --label or --address.")
    change = client_change(
        label=label,
        addresses=wanted or None,
        networks=networks or None,
        endpoint=endpoint,
        keepalive=keepalive,
        expires_at=expires,
        public_key=public_key,
        new_key=new_key,
        preshared_key=False if no_preshared_key else secret or None,
        allow=False if unrestricted else allow or None,
        exclude=False if no_exclusions else exclude or None,
    )
    with client_output(target.output, qr=qr, path=path, has_new_key=new_key) as output:
        set_client(target, name, change, output, yes=yes)


def _preshared_key(is_new: bool, file: str | None) -> str | bool:
    if is_new and file:
        raise click.UsageError("Use either --preshared-key, which generates a key, or --preshared-key-file.")
    return read_key_file(file_or_stdin(file), "preshared") if file else is_new


@wireguard.command("list")
@click.option("--expired", is_flag=True, help="Show only the clients that have expired.")
@api_command
def list_(target: Target, expired: bool) -> None:
    """Show all clients, their gateways, their states and their traffic.

    \b
      connected   It had a handshake in the last three minutes.
      idle        It has connected before, and its gateway is ready for it.
      never_seen  Its gateway is ready for it, but knows of no connection. `disable` can erase that record.
      waiting     It has no gateway yet.
      refused     Its gateway cannot serve it. The reason is shown.
      disabled    No gateway serves it.
      expired     It is disabled, because its expiry date has passed.
      unknown     Its gateway does not answer, or has 1,000 clients that were active more recently.

    Only a client's current gateway knows its last handshake, so after a failover none is shown for an offline client.

    EPOCH increases each time the client moves to another gateway. RECEIVED and SENT are counted at the gateway, since
    the client moved there. So are the packets that it has dropped because of `networks` or an access list.

    LAST MOVE shows when that was, and how soon the client answered its new gateway. This is not the length of the
    outage, because a gateway can only estimate when the previous one failed, and polls once a second.

    A narrow terminal gets fewer columns, and a pipe gets all of them.
    """
    found = asyncio.run(list_wireguard_clients(target, expired=expired))
    parts = [] if target.output == "json" else client_table(found, console().width)
    show(target.output, {"clients": [client._asdict() for client in found]}, *parts)


@wireguard.command("show")
@_name
@api_command
def show_(target: Target, name: str) -> None:
    """Print a client's configuration without its private key.

    It reflects the current `client-settings` and sites. Printing a preshared key needs the gateways' key file.

    An access list is not part of the configuration, so it follows on standard error.
    """
    make_stdout_private()
    entry, text = asyncio.run(client_with_configuration(target, name))
    show(target.output, {"client": name, "configuration": text, "allow": entry.allow}, text.rstrip("\n"))
    if entry.allow and target.output != "json":
        allow = printable(", ".join(map(str, entry.allow)))
        print_progress(f"Whatever AllowedIPs says, {name} is restricted to {allow}.")


@wireguard.command()
@_optional_name
@click.option("--address", is_flag=True, help="Move the virtual IP. This is the default in floating mode.")
@click.option("--to", required=True, metavar="NODE", help="The gateway to move to.")
@api_command
def move(target: Target, name: str | None, address: bool, to: str) -> None:
    """Move the virtual IP or a client to another gateway.

    In the mode "floating" this moves the virtual IP, and waits until the gateway has announced it. In the mode
    "shared", name the client to move. In the mode "balanced" the network decides.

    \b
      raftstore wireguard move --to vpn-2
      raftstore wireguard move alice --to vpn-2
    """
    gateways = target.config.wireguard
    is_floating = gateways is not None and gateways.mode == FLOATING
    if address == (name is not None) and (address or not is_floating):
        raise click.UsageError("Name either a client, or --address without a value.")
    if name is None:
        moved = asyncio.run(move_wireguard_address(target, to, progress=print_progress))
        text = f"{moved.owner} holds the virtual IP, and has announced it. The clients follow."
    else:
        moved = asyncio.run(move_wireguard_client(target, name, to, progress=print_progress))
        text = f"{moved.owner} serves {name} from now on."
    show(target.output, {"session": moved.as_dict()}, text)


@wireguard.command()
@_name
@yes_option
@api_command
def disable(target: Target, name: str, yes: bool) -> None:
    """Stop serving a client, but keep its keys and addresses.

    A partitioned gateway keeps serving it until its lease expires. On a terminal, the command asks first if you are
    logged in with SSH through this client.
    """
    ask_before_withdrawing(target, name, yes=yes)
    asyncio.run(disable_wireguard_client(target, name))
    show(target.output, {"disabled": name}, f"{name} is disabled.")


@wireguard.command()
@_optional_name
@click.option("--expired-early", is_flag=True, help="Enable all clients that expired before their date.")
@api_command
def enable(target: Target, name: str | None, expired_early: bool) -> None:
    """Serve a disabled client again.

    A gateway whose clock is ahead expires its clients early. Correct the clock, and then use --expired-early.
    """
    if expired_early == (name is not None):
        raise click.UsageError("Name either a client, or --expired-early.")
    if name is None:
        names = asyncio.run(enable_wireguard_clients_expired_early(target))
        show(target.output, {"enabled_clients": names}, f"Enabled {counted(len(names), 'client')}.")
    else:
        asyncio.run(enable_wireguard_client(target, name))
        show(target.output, {"enabled": name}, f"{name} is enabled.")


@wireguard.command()
@_optional_name
@click.option("--expired", is_flag=True, help="Remove all clients that have expired. `list --expired` shows them.")
@yes_option
@api_command
def remove(target: Target, name: str | None, expired: bool, yes: bool) -> None:
    """Remove a client, and stop serving it.

    A partitioned gateway keeps serving it until its lease expires. --expired keeps a client whose date is still in the
    future by this machine's clock. On a terminal, the command asks first if you are logged in with SSH through this
    client.
    """
    if expired == (name is not None):
        raise click.UsageError("Name either a client, or --expired.")
    if name is None:
        names = asyncio.run(remove_expired_wireguard_clients(target, progress=print_progress))
        show(target.output, {"removed_clients": names}, f"Removed {counted(len(names), 'expired client')}.")
    else:
        ask_before_withdrawing(target, name, yes=yes)
        asyncio.run(remove_wireguard_client(target, name, progress=print_progress))
        show(target.output, {"removed": name}, f"{name} is removed.")


wireguard.add_command(import_)
wireguard.add_command(export)
wireguard.add_command(probe)
wireguard.add_command(client_settings)
wireguard.add_command(rotate_key)
