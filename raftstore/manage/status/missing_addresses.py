"""Finds members that are connected to their peers, but cannot be reached at their own address.

Such a member works over the connections that it opens itself. Its machine may have lost the address, or its name may
still lead to a previous one. A node reports that itself, so this tries only the addresses of those that do not answer.

It also finds nodes whose API may lack its address, because only their peer port is set up for NAT.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress

from raftstore.config import ClusterConfig, NodeConfig
from raftstore.manage.starting import about_nat
from raftstore.manage.status.conntrack import with_full_table
from raftstore.manage.views import Views, answers
from raftstore.system.lookups import host_name

ACCEPT_WAIT_S = 1.0  # how long `raftstore status` waits for a connection to a member's peer address


async def about_missing_addresses(views: Views, config: ClusterConfig) -> list[str]:
    """Return a remark for each such member. A firewall may hide all peer addresses from here, which proves nothing."""
    suspects = [node for node in config.nodes if _may_lack_address(node, views)]
    results = await _try_all(suspects)
    silent = [node for node, accepts in zip(suspects, results, strict=True) if accepts is False]
    if not any(results):  # Otherwise one of them has shown that peer addresses can be reached.
        others = [node for node in config.nodes if silent and node not in suspects]
        if not any(await _try_all(others)):
            silent = []
    return [_remark(node, views) for node in silent] + _about_silent_apis(views, config)


def _about_silent_apis(views: Views, config: ClusterConfig) -> list[str]:
    """Return a remark on the nodes that do not answer, unless the others show that they are down."""
    statuses = answers(views)
    silent = [node for node in config.nodes if node.id in views and node.id not in statuses]
    advice = about_nat(node for node in silent if not statuses or any(_far_ends(node.id, views)))
    return [f"{advice}."] if advice else []


def _remark(node: NodeConfig, views: Views) -> str:
    """Explain why the member's address may be closed."""
    finding = f"{node.id} is connected to its peers, but does not accept connections at {node.peer}."
    advice = "If its log says that it cannot listen, give its machine that address, or set bind."
    return f"{finding} {_about_stale_name(node, views) or advice}"


def _about_stale_name(node: NodeConfig, views: Views) -> str:
    """Report that the member's name leads to none of the addresses from which it has connected, or return ""."""
    if node.peer.ip:
        return ""
    named = {address.partition("%")[0] for address in host_name(node.peer.host).addresses}
    seen = {end.rpartition(":")[0].partition("%")[0] for end in _far_ends(node.id, views)} - {""}
    if not seen or named & seen:
        return ""
    return (
        f"That name leads to {', '.join(sorted(named))} here, but the peers see {node.id} at "
        f"{', '.join(sorted(seen))}. If it has moved, wait for the cached name to expire, or correct its DNS record."
    )


def _may_lack_address(node: NodeConfig, views: Views) -> bool:
    """Return whether the member does not answer, and has opened all its connections itself."""
    if node.id in answers(views):
        return False
    if node.id in with_full_table(views):  # That explains why it accepts no connection.
        return False
    ends = list(_far_ends(node.id, views))
    return bool(ends) and not any(end.endswith(f":{node.peer.port}") for end in ends)


def _far_ends(node_id: str, views: Views) -> Iterator[str]:
    for status in answers(views).values():
        for peer in status["peers"]:
            if peer["node"] == node_id and (address := peer["address"]):
                yield address


async def _try_all(nodes: list[NodeConfig]) -> list[bool | None]:
    return await asyncio.gather(*map(_accepts, nodes))


async def _accepts(node: NodeConfig) -> bool | None:
    """Return None if the node's name does not resolve here, which says nothing about the node."""
    try:
        addresses = [node.peer.host] if node.peer.ip else await host_name(node.peer.host).resolve()
    except OSError:
        return None
    for address in addresses:
        with suppress(OSError):  # including TimeoutError
            async with asyncio.timeout(ACCEPT_WAIT_S):
                _, writer = await asyncio.open_connection(address, node.peer.port)
            writer.close()
            return True
    return False
