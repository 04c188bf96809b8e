"""Uses `replace=False` and `if_unchanged` at vpn-1, reconnects without them, and prints what each call has done."""

import asyncio
import json

from raftstore import Binding, InvalidArgument, WorkerHost

SOCKET = "run/vpn-1.sock"
WIFI = Binding("t1", "udp", "198.51.100.7:51820")
MOBILE = Binding("t2", "udp", "203.0.113.9:4500")


async def main():
    seen = {"refused arguments": []}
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

        for refused in (
            host.login("alice", binding=MOBILE, replace=False),
            host.reconnect(verified, **call, if_unchanged=True),
        ):
            try:
                await refused
            except InvalidArgument as refusal:
                seen["refused arguments"].append(refusal.field)
        seen["with the options"] = await effect()

        await host.reconnect(verified, **call)  # The counter is the same, so the refusal has not spent it.
        seen["without them"] = await effect()
        seen["ready"] = host.is_ready
    print(json.dumps(seen))


asyncio.run(main())
