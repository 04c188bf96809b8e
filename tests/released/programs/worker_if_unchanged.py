"""Reconnects at vpn-1 with `if_unchanged` and then without it, and prints what each call has done."""

import asyncio
import json

from raftstore import Binding, InvalidArgument, WorkerHost

SOCKET = "run/vpn-1.sock"
WIFI = Binding("t1", "udp", "198.51.100.7:51820")
MOBILE = Binding("t2", "udp", "203.0.113.9:4500")


async def main():
    seen = {}
    async with WorkerHost(SOCKET) as host:
        first = await host.login("alice", binding=WIFI, value=b"key")
        verified = await host.get("alice")
        call = {"binding": MOBILE, "counter": 1, "value": b"next key"}

        async def effect():
            session = await host.get("alice")
            return {
                "changed": session != verified,
                "value": session.value.decode(),
                "previous handle": "live" if first else first.reason,
            }

        try:
            await host.reconnect(verified, **call, if_unchanged=True)
        except InvalidArgument as refusal:
            seen["refused argument"] = refusal.field
        seen["with the option"] = await effect()

        await host.reconnect(verified, **call)  # The counter is the same, so the refusal has not spent it.
        seen["without it"] = await effect()
    print(json.dumps(seen))


asyncio.run(main())
