"""Shows and changes the settings that all clients' files share."""

from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_network
from typing import NamedTuple

from raftstore.config import WireguardTable
from raftstore.manage.cluster import Cluster
from raftstore.manage.progress import Progress, silent
from raftstore.manage.wireguard.clients import change_table, gateways_of
from raftstore.wireguard.clients.file_settings import FILE_SETTINGS, for_files, pack_file_settings
from raftstore.wireguard.kernel.state import covers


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

    No tunnel is interrupted. Clients can reach the stored networks and DNS servers, besides those in the gateways'
    cluster.conf. In all else the gateways keep using that file, and `progress` is notified where that matters.
    """
    gateways = gateways_of(cluster)
    named = {"endpoint": endpoint, "dns": dns, "networks": networks, "mtu": mtu}
    given = {key: value for key, value in named.items() if value is not None}
    settings = gateways
    is_shared = False

    def edit(entries: Mapping[str, bytes]) -> dict[str, bytes | None]:
        nonlocal settings, is_shared
        kept = {} if reset else entries
        settings = for_files(gateways, kept, **given)
        value = pack_file_settings(settings) if given else kept.get(FILE_SETTINGS)
        is_shared = value is not None
        return {} if value == entries.get(FILE_SETTINGS) else {FILE_SETTINGS: value}

    async with cluster.connect() as client:
        await change_table(client, edit)
    for remark in _about_gateways(gateways, settings):
        progress(remark)
    return WireguardClientSettings(settings.public_endpoint, settings.dns, settings.networks, settings.mtu, is_shared)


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
