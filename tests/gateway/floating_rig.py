"""A fake cloud that moves the virtual IP between gateways in `floating` mode."""

import asyncio

from raftstore.gateway.modes import announcement
from raftstore.gateway.modes.floating import Floating
from raftstore.protocol.gateway_names import ADDRESS
from raftstore.testing.waiting import until
from tests.support.data_path import (
    POLL_S,
    REFUSALS,
    carrier,
)

NAMES = [f"c{i}" for i in range(8)]


class Cloud:
    """Moves the address when a gateway asks for it, unless that gateway's requests fail or hang."""

    def __init__(self):
        self.at = None
        self.asked = []
        self.failing = set()
        self.hanging = set()
        self.cancelled = []

    def mode(self, context):
        async def announce(epoch):
            node_id = context.node_id
            self.asked.append(node_id)
            try:
                await until(lambda: node_id not in self.hanging)
            except asyncio.CancelledError:
                self.cancelled.append(node_id)
                raise
            if node_id in self.failing:
                raise OSError("the cloud refuses")
            self.at = node_id

        return Floating(context, announce, announcement.USUAL_SCHEDULE)


def holder(cloud, paths):
    """Return the gateway that has the address, if it serves all clients and no other gateway serves any."""
    found = {carrier(paths, name) for name in NAMES}
    path = found.pop()
    return path if not found and path is not None and path.node.node_id == cloud.at else None


async def move_address(giver, taker):
    async def migrated():
        version = (await giver.node.get(ADDRESS)).state_version
        return await giver.node.migrate(ADDRESS, expected_version=version, to=taker.node.node_id)

    # The holder may be in the middle of storing its memory.
    await until(migrated, "the address is handed over", poll_s=POLL_S, forgiven=REFUSALS)
