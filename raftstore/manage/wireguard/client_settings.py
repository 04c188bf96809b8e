"""Shows and changes the settings that all clients' files share."""

from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_network
from typing import NamedTuple

from raftstore.config import WireguardTable
from raftstore.manage.cluster import Cluster
from raftstore.manage.progress import Progress, silent
from raftstore.manage.wireguard.clients import change_table, gateways_of
from raftstore.manage.wireguard.levels import why_not_narrowing
from raftstore.system.ip_stack import Network, covers
from raftstore.system.wording import listed
from raftstore.wireguard.clients.access_effects import is_covered
from raftstore.wireguard.clients.file_settings import (
    FILE_SETTINGS,
    NETWORKS,
    for_files,
    pack_file_settings,
    pack_networks,
)
from raftstore.wireguard.clients.full_tunnel import with_ipv6
from raftstore.wireguard.clients.reach import REACH_KEYS, enforced_networks, reachable_dns


class WireguardClientSettings(NamedTuple):
    """The settings that all clients' files share."""

    endpoint: str
    """The "host:port" that they connect to."""
    dns: tuple[str, ...]
    """Their DNS servers and search domains."""
    networks: tuple[str, ...]
    """The networks that they route through the tunnel, besides other clients and the DNS servers."""
    mtu: int
    """The MTU of their tunnels, or 0 if each client chooses its own."""
    is_shared: bool
    """Whether the cluster stores these values. Otherwise they come from cluster.conf on this machine."""
    enforced_networks: tuple[str, ...] = ()
    """The networks and DNS servers that the gateways let them reach, besides other clients. This assumes that the
    gateways have the same cluster.conf as this machine."""


async def wireguard_client_settings(
    cluster: Cluster,
    *,
    endpoint: str | None = None,
    dns: Sequence[str] | None = None,
    networks: Sequence[str] | None = None,
    mtu: int | None = None,
    reset: bool = False,
    progress: Progress = silent,
) -> WireguardClientSettings:
    """Change the settings for clients' files, and return them. Without arguments this only reads them.

    Arguments that are None are left unchanged, and an empty value or 0 clears a setting. The first change stores all
    four values in the cluster, taking the omitted ones from cluster.conf. `reset` first discards the stored values.

    No tunnel is interrupted. `networks` also replaces the networks of cluster.conf at the gateways, **which block all
    others at once.** Below protocol level 6 it only adds to them. In all else the gateways keep using that file.
    `progress` is notified where that matters, and of what clients can no longer reach, or can reach again.
    """
    gateways = gateways_of(cluster)
    named = {"endpoint": endpoint, "dns": dns, "networks": networks, "mtu": mtu}
    given = {key: value for key, value in named.items() if value is not None}
    before: dict[str, bytes] = {}
    after: dict[str, bytes] = {}

    def edit(entries: Mapping[str, bytes]) -> dict[str, bytes | None]:
        nonlocal before, after
        before = {key: entries[key] for key in REACH_KEYS if key in entries}
        after = {} if reset else dict(before)
        if given:
            wanted = for_files(gateways, after, **given)
            after[FILE_SETTINGS] = pack_file_settings(wanted)
            if networks is not None and not why_not:
                after[NETWORKS] = pack_networks(wanted)
        return {key: after.get(key) for key in REACH_KEYS if after.get(key) != before.get(key)}

    async with cluster.connect() as client:
        why_not = why_not_narrowing(await client.cluster_map())
        await change_table(client, edit)
    settings = for_files(gateways, after)
    enforced = _enforced(gateways, after)
    for remark in (
        *_about_change(_enforced(gateways, before), enforced, was_reset=reset),
        *_about_unlisted(settings, enforced_networks(gateways, after), why_not),
        *_about_gateways(gateways, settings),
    ):
        progress(remark)
    return WireguardClientSettings(
        endpoint=settings.public_endpoint,
        dns=settings.dns,
        networks=settings.networks,
        mtu=settings.mtu,
        is_shared=bool(after),
        enforced_networks=tuple(map(str, enforced)),
    )


def _enforced(gateways: WireguardTable, stored: Mapping[str, bytes]) -> list[Network]:
    found = dict.fromkeys((*enforced_networks(gateways, stored), *reachable_dns(gateways, stored)))
    return [network for network in found if not any(other != network and covers(other, network) for other in found)]


def _about_change(before: Sequence[Network], after: Sequence[Network], *, was_reset: bool) -> Iterator[str]:
    if lost := _beyond(before, after):
        kept = listed([*map(str, after), "each other"])
        yield f"Clients now reach only {kept}. The gateways block the rest of {lost} at once."
    if was_reset and (gained := _beyond(after, before)):
        yield f"Clients can now reach all of {gained}."


def _about_unlisted(settings: WireguardTable, enforced: Sequence[Network], why_not: str | None) -> Iterator[str]:
    if unlisted := _beyond(enforced, with_ipv6(settings.networks)):
        remedy = f"Blocking the rest {why_not}. Then give --network." if why_not else "--network blocks the rest."
        yield f"A client that edits its file can reach all of {unlisted}. {remedy}"


def _beyond(networks: Sequence[Network], others: Sequence[Network]) -> str:
    """Name the networks that the others do not cover. The result is empty if there are none."""
    return listed(str(network) for network in networks if not is_covered(network, others))


def _about_gateways(gateways: WireguardTable, settings: WireguardTable) -> Iterator[str]:
    """Yield a remark for each client setting that does not fit the gateways.

    Two of the keys in cluster.conf also configure the gateways.
    """
    forwarded = [ip_network(text) for text in gateways.networks]
    further = [text for text in settings.networks if not any(covers(each, ip_network(text)) for each in forwarded)]
    if further:
        yield (
            f"wireguard.networks in cluster.conf does not cover {', '.join(further)}. If the gateways reach that "
            "through an interface other than `outer` or `inner`, add it there too."
        )
    if settings.mtu != gateways.mtu:
        yield "The gateways' own MTU is still set by wireguard.mtu in cluster.conf."
