"""Finds members that have joined without the address to which they bind, as releases up to 0.5.0 let them.

Such a member works over the connections that it opens itself, and would stop working when it is upgraded. Those
releases report nothing about it, so this asks the member's address.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from raftstore.config import ClusterConfig, NodeConfig
from raftstore.manage.views import Views, answers

ACCEPT_WAIT_S = 1.0  # how long `raftstore status` waits for a connection to a member's peer address


async def about_missing_addresses(views: Views, config: ClusterConfig) -> list[str]:
    """Return a remark for each such member. A firewall may hide all peer addresses from here, which proves nothing."""
    suspects = [node for node in config.nodes if _may_lack_address(node, views)]
    silent = await _not_accepting(suspects)
    if len(silent) == len(suspects):  # Otherwise one of them has shown that peer addresses can be reached.
        others = [node for node in config.nodes if silent and node not in suspects]
        if len(await _not_accepting(others)) == len(others):
            return []
    return [
        f"{node.id} is connected to its peers, but does not accept connections at {node.peer}. If its log says that it "
        "cannot listen, give its machine that address, or set bind. From 0.6.0 on, it would wait for its address."
        for node in silent
    ]


def _may_lack_address(node: NodeConfig, views: Views) -> bool:
    """Return whether the member has opened all its connections itself, and may run an older release."""
    if "duplicates" in answers(views).get(node.id, {}):  # This key came with the release that waits.
        return False
    ends = list(_far_ends(node.id, views))
    return bool(ends) and not any(end.endswith(f":{node.peer.port}") for end in ends)


def _far_ends(node_id: str, views: Views) -> Iterator[str]:
    for status in answers(views).values():
        for peer in status.get("peers", []):
            if peer["node"] == node_id and (address := peer.get("address")):
                yield address


async def _not_accepting(nodes: list[NodeConfig]) -> list[NodeConfig]:
    results = await asyncio.gather(*map(_accepts, nodes))
    return [node for node, accepts in zip(nodes, results, strict=True) if not accepts]


async def _accepts(node: NodeConfig) -> bool:
    from raftstore.store.transport.sockets import Resolver, connect  # Most commands need none of the transport.

    resolver = Resolver(ACCEPT_WAIT_S)
    try:
        addresses = await resolver.resolve(node.peer)
    except OSError:
        return False
    finally:
        resolver.close()
    for address in addresses:
        try:
            (await connect(address, ACCEPT_WAIT_S)).close()
        except OSError:
            continue
        return True
    return False
