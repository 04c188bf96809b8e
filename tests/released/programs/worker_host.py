"""Takes sessions through their lives with two `WorkerHost`s at vpn-1, and prints what each step has shown."""

import asyncio
import inspect
import json

from raftstore import Binding, Rejected, WorkerHost

SOCKET = "run/vpn-1.sock"
WIFI = Binding("t1", "udp", "198.51.100.7:51820")
MOBILE = Binding("t2", "udp", "203.0.113.9:4500")
VETO = {"release_veto": True} if "release_veto" in inspect.signature(WorkerHost).parameters else {}  # not in 0.4.0


async def leave_last_value(handle):
    return handle.value + b", released"


async def refusal_of(call):
    try:
        await call
    except Rejected as refusal:
        return refusal.reason
    return None


def shown(handle):
    return {"live": handle.is_live, "reason": handle.reason, "value": handle.value.decode()}


async def main():
    seen = {}
    async with (
        WorkerHost(SOCKET, keep_alive=True, on_release=leave_last_value, **VETO) as one,
        WorkerHost(SOCKET) as other,
    ):
        first = await one.login("alice", binding=WIFI, value=b"key")
        seen["login"] = shown(first)

        await first.save(b"saved")
        session = await other.get("alice")
        seen["read after the save"] = session.value.decode()

        second = await other.reconnect(session, binding=MOBILE, counter=1)
        seen["reconnect"] = shown(second)
        seen["previous handle"] = {"live": first.is_live, "reason": first.reason}
        seen["replay"] = await refusal_of(one.reconnect(session, binding=WIFI, counter=1))

        await second.logout()
        seen["logout"] = {"live": second.is_live, "reason": second.reason}
        seen["reconnect after the logout"] = await refusal_of(one.reconnect(session, binding=WIFI, counter=2))

        await one.login("bob", binding=WIFI, value=b"key")  # He stays, so that the node stores a spent token.
        seen["token"] = shown(await other.reconnect(await other.get("bob"), binding=MOBILE, token=b"ticket"))
    print(json.dumps(seen))


asyncio.run(main())
