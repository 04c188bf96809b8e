"""Calls vpn-1 of a new cluster through `Client`, and prints each result."""

import asyncio
import inspect
import json

from raftstore import Binding, OpId, RaftstoreError, Session
from raftstore.client import Client

BINDING = Binding("t1", "udp", "198.51.100.7:51820")


def call(method, *positional, **named):
    return method, positional, named


CALLS = [
    call("create", "k1", binding=BINDING, ttl_ms=600_000),
    call("create", "k1"),
    call("reattach", "k1", expected_version=1, binding=BINDING, nonce=2),
    call("renew", "k1", expected_version=2, ttl_ms=600_000),
    call("owns", "k1"),
    call("owned_epoch", "k1"),
    call("detach", "k1", expected_version=3),
    call("resume", "k1", expected_version=4),
    call("failover", "k1", expected_version=4),
    call("get", "k1"),
    call("get", "nobody"),
    call("explain", "k1"),
    call("preferred_owner", "k1"),
    call("migrate", "k1", expected_version=4, to="vpn-2"),
    call("attach", "k2", binding=BINDING),
    call("create", "k3"),
    call("terminate", "k3", expected_version=1),
    call("create", "k4", ttl_ms=0),
    call("list_sessions"),
    call("status"),
    call("cluster_map"),
    call("change_table", 0, {"name": b"value"}),
    call("read_table"),
    call("outcome", OpId("vpn-1", 1, 1)),
    call("events", 0, follow=False),
    call("snapshot"),
]


async def ending(method, positional, named):
    """Return the parts of the result that are the same in every run."""
    try:
        called = method(*positional, **named)
        result = [each async for each in called] if inspect.isasyncgen(called) else await called
    except RaftstoreError as problem:
        return f"{type(problem).__name__} {getattr(problem, 'reason', '')}"
    if isinstance(result, Session):
        return repr((result.state.name, result.owner, result.epoch, result.state_version, result.binding))
    return repr(result) if isinstance(result, (int, str)) else type(result).__name__


async def main():
    endings = {}
    async with Client("unix:run/vpn-1.sock", timeout_s=60) as client:
        for number, (name, positional, named) in enumerate(CALLS, 1):
            endings[f"call {number}, Client.{name}"] = await ending(getattr(client, name), positional, named)
    print(json.dumps(endings))


asyncio.run(main())
