"""`raftstore wireguard client-settings` shows and changes the settings that all clients' files share."""

import asyncio

import click

from raftstore.cli.empty_values import MayBeEmpty
from raftstore.cli.output import print_progress, show, table_of_one
from raftstore.cli.target import Target, api_command
from raftstore.manage.wireguard.client_settings import wireguard_client_settings


@click.command("client-settings")
@click.option(
    "--endpoint",
    cls=MayBeEmpty,
    metavar="HOST:PORT",
    help="Where clients connect. The port defaults to the gateways' port.",
)
@click.option(
    "--dns", cls=MayBeEmpty, multiple=True, metavar="IP", help="A DNS server or search domain. May be repeated."
)
@click.option(
    "--network",
    "networks",
    cls=MayBeEmpty,
    multiple=True,
    metavar="CIDR",
    help="A network that clients reach through the tunnel. All others are blocked. May be repeated.",
)
@click.option(
    "--mtu", cls=MayBeEmpty, type=int, metavar="BYTES", help="The clients' MTU. With 0, each client chooses its own."
)
@click.option("--reset", is_flag=True, help="Discard the values stored in the cluster, and use cluster.conf again.")
@api_command
def client_settings(
    target: Target,
    *,
    endpoint: str | None,
    dns: tuple[str, ...],
    networks: tuple[str, ...],
    mtu: int | None,
    reset: bool,
) -> None:
    """Show or change the settings that all clients' files share.

    Settings that you omit are kept. --dns and --network replace all previous values, and "" clears a value. After the
    first change the cluster stores all four values, and those in cluster.conf no longer apply to clients' files. No
    tunnel is interrupted. A change takes effect for a client when you update its file.

    --network also replaces the networks of cluster.conf at the gateways, which block all others at once. With "",
    clients reach only each other and the DNS servers. The row "enforced" shows what they reach besides each other.

    \b
      raftstore wireguard client-settings
      raftstore wireguard client-settings --dns 10.0.0.53 --dns example.org
    """
    changes = wireguard_client_settings(
        target,
        endpoint=endpoint,
        dns=dns or None,
        networks=networks or None,
        mtu=mtu,
        reset=reset,
        progress=print_progress,
    )
    settings = asyncio.run(changes)
    rows = {
        "endpoint": settings.endpoint,
        "dns": ", ".join(settings.dns),
        "networks": ", ".join(settings.networks),
        "enforced": ", ".join(settings.enforced_networks),
        "mtu": settings.mtu or None,
        "stored in": "the cluster" if settings.is_shared else target.config_path,
    }
    is_changed = reset or dns or networks or (endpoint, mtu) != (None, None)
    advice = ["Clients keep their files until you edit them. `raftstore wireguard show CLIENT` prints the new lines."]
    show(target.output, settings._asdict(), table_of_one(rows.items()), *(advice if is_changed else []))
