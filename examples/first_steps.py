"""Three nodes on this machine. A client logs in at one, and reconnects at another."""

import asyncio

from raftstore import Binding, Rejected, SessionHost, local_cluster

# A binding is the connection over which the client's packets arrive.
WIFI = Binding("tunnel-1", "udp", "198.51.100.7:51820")
MOBILE = Binding("tunnel-2", "udp", "203.0.113.9:4500")


async def main() -> None:
    async with local_cluster(3) as nodes:
        vpn1, vpn2, vpn3 = (SessionHost(node) for node in nodes.values())

        # A login replaces any earlier session of alice, so first prove that the request
        # is authentic and fresh.
        first = await vpn1.login("alice", binding=WIFI, value=b"a new key, sealed")
        # Check the handle for each packet. That only reads memory.
        print(f"vpn-1 serves alice: {first.is_live}")

        # She roams to vpn-2, which verifies her request with `session.value`.
        # vpn-1 stops before vpn-2 begins.
        session = await vpn2.get("alice")
        second = await vpn2.reconnect(session, binding=MOBILE, counter=1)
        print(f"vpn-1 serves alice: {first.is_live} ({first.reason})")
        print(f"vpn-2 serves alice: {second.is_live}")

        # Each counter is accepted once in the whole cluster, so a replay of her accepted
        # request is refused.
        try:
            await vpn3.reconnect(await vpn3.get("alice"), binding=MOBILE, counter=1)
        except Rejected as refusal:
            print(f"vpn-3 refuses a replay: {refusal.reason}")
        print(f"vpn-2 serves alice: {second.is_live}")

        # Any node can end her session. The call returns only when nobody serves her.
        await vpn3.end("alice", reason="UNPAID")
        print(f"vpn-2 serves alice: {second.is_live}")


if __name__ == "__main__":
    asyncio.run(main())
