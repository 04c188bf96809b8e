"""The ordinary events that the `pauses` trial causes. Each gets a new cluster, and may measure several steps."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import aiohttp

from jepsen_like.bench.caller_process import BenchFailed
from jepsen_like.bench.trials.pause_site import PATIENCE_S, SPARE, PauseSite, Setup
from raftstore.client import Client

DISTANT_MS = 60.0
PAGE_SESSIONS = 1_000
RENEWED_TTL_MS = 60_000
SETTLE_S = 2.0  # for the work that follows the last visible effect of an event


class Event(NamedTuple):
    """`cause` makes it happen in a cluster that has no sessions yet."""

    cause: Callable[[PauseSite], Awaitable[None]]
    setup: Setup = Setup()


async def _logins(site: PauseSite) -> None:
    async with site.watching("logins, and the garbage collection that they make due"):
        await site.log_in()
        await site.ask_owner("collect", generation=1)  # Otherwise its cost would depend on when Python gets to it.
    async with site.watching("a full garbage collection"):
        await site.ask_owner("collect", generation=2)
    async with site.watching("status, listing, backup and metrics"):
        await _ask_for_reports(site.nodes.callers.endpoint(site.owner))


async def _ask_for_reports(endpoint: str) -> None:
    async with Client(endpoint, timeout_s=PATIENCE_S) as client:
        await client.status()
        await client.list_sessions(limit=PAGE_SESSIONS)
        async for _ in client.snapshot():
            pass
    connector = aiohttp.UnixConnector(endpoint.removeprefix("unix:"))
    async with aiohttp.ClientSession(connector=connector, raise_for_status=True) as http:
        await (await http.get("http://raftstore/metrics")).read()


async def _embedded(site: PauseSite) -> None:
    async with site.watching("logins, embedded without calm_collector"):
        await site.log_in()
    await _watch_drain(site, "a drain, embedded")


async def _drain(site: PauseSite) -> None:
    await site.log_in()
    await _watch_drain(site, "a drain")


async def _distant_drain(site: PauseSite) -> None:
    await site.log_in()
    await _watch_drain(site, f"a drain between sites that are {DISTANT_MS:.0f} ms apart")


async def _watch_drain(site: PauseSite, name: str) -> None:
    async with site.watching(name):
        progress = await site.ask_owner("drain")
        if progress["failed"]:
            raise BenchFailed(f"{progress['failed']:,} sessions were not moved: {progress['last_problem']}")
        await site.until_live(site.others, site.handles)


async def _takeover(site: PauseSite) -> None:
    await site.log_in()
    async with site.watching("an automatic takeover", site.others):
        site.nodes.callers.kill(site.owner)
        site.servers.callers.kill(site.owner, SPARE)
        await site.until_live(site.others, site.handles)


async def _expiry(site: PauseSite) -> None:
    begun_s = time.monotonic()
    await site.log_in()
    in_s = time.monotonic() - begun_s + SETTLE_S  # A renewal is faster than a login.
    await site.ask_owner("expire_together", count=site.handles, in_s=in_s)
    async with site.watching("all sessions expire together"):
        await site.until_live([site.owner], 0)
        await site.ask_owner("until_empty")


async def _renewals(site: PauseSite) -> None:
    await site.log_in()
    async with site.watching("a keep-alive round"):
        await asyncio.sleep(RENEWED_TTL_MS / 2 / 1_000)


async def _reconnects(site: PauseSite) -> None:
    await site.log_in()
    survivors = [*site.others, SPARE]
    async with site.watching("a worker dies, and its clients reconnect"):
        site.servers.callers.kill(site.owner)
        await asyncio.gather(
            *(
                site.servers.ask(server, "reconnect", takes_s=PATIENCE_S, numbers=[place, site.handles, len(survivors)])
                for place, server in enumerate(survivors)
            )
        )


async def _arrivals(site: PauseSite) -> None:
    await site.log_in()
    async with site.watching("a worker dies, and another has on_arrival"):
        site.servers.callers.kill(site.owner)
        await site.until_live([SPARE], site.handles)


async def _lease(site: PauseSite) -> None:
    await site.log_in()
    async with site.watching("the lease is lost"):
        await site.ask_owner("isolate", peers=site.others)
        await site.until_live([site.owner], 0)
        await asyncio.sleep(SETTLE_S)
    async with site.watching("the lease comes back"):
        await site.ask_owner("isolate", peers=[])
        await site.until_live([site.owner, SPARE], site.handles)


async def _stop(site: PauseSite) -> None:
    await site.log_in()
    async with site.watching("a graceful stop"):
        await site.ask_owner("stop")


EVENTS = {
    "logins": Event(_logins),
    "drain": Event(_drain),
    "distant-drain": Event(_distant_drain, Setup(round_trip_ms=DISTANT_MS)),
    "embedded": Event(_embedded, Setup(is_embedded=True)),
    "takeover": Event(_takeover, Setup(takeover="auto")),
    "expiry": Event(_expiry, Setup(options={})),
    "renewals": Event(_renewals, Setup(options={"keep_alive": True, "ttl_ms": RENEWED_TTL_MS})),
    "reconnects": Event(_reconnects, Setup(takes_arrivals=False)),
    "arrivals": Event(_arrivals),
    "lease": Event(_lease),
    "stop": Event(_stop),
}
