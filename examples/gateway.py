"""Three gateways on this machine serve one client. When its gateway stops, another one takes over."""

import asyncio
from collections.abc import Mapping

from raftstore import Gateway, Node, Session, local_cluster

serving: asyncio.Queue[Gateway] = asyncio.Queue()  # Each gateway that starts serving the client is put here.


class MyGateway(Gateway):
    """Only tracks a set of clients. A real gateway would forward their packets."""

    def __init__(self, node: Node) -> None:
        super().__init__(node, gate=None)  # A kernel gate would need root.
        self.served: set[str] = set()

    async def carry(self, session: Session, entry: bytes) -> None:
        """Start serving this client. `entry` is its value in the shared table."""
        self.served.add(session.session_id)
        print(f"{self.node.node_id} serves {session.session_id} at {entry.decode()}, epoch {session.epoch}")
        serving.put_nowait(self)

    async def release(self, session_id: str) -> None:
        """Stop serving this client, and return once none of its packets can pass."""
        self.served.discard(session_id)
        print(f"{self.node.node_id} has released {session_id}")

    async def endpoints(self) -> Mapping[str, str | None]:
        """Return the clients served here, each with its latest source address if known."""
        return dict.fromkeys(self.served)


async def main() -> None:
    async with local_cluster(3, takeover="auto") as nodes:
        node = nodes["vpn-1"]  # Any node will do, because all gateways share one table of clients.
        await node.change_table(node.table().version, {"client/alice": b"10.0.0.7"})

        first, second, third = map(MyGateway, nodes.values())
        async with first, second, third:
            gateway = await serving.get()
            await gateway.stop()
            await serving.get()  # another one


if __name__ == "__main__":
    asyncio.run(main())
