"""Measures how long clients wait when their gateway loses power.

All times count from the fault, so they include the lease. One client in `ACTIVE_EVERY` is active. It has a session with
the lost gateway and keeps sending in it, and is *served* when the inside host answers it through the next gateway. The
others are idle, and are done when they receive an authenticated packet from it.
"""

import asyncio
import time
from collections.abc import Callable, Collection
from typing import Any

from jepsen_like.bench import processes
from jepsen_like.bench.caller_process import BenchFailed
from jepsen_like.bench.trials.gateway_site import GatewaySite, client_name, until
from jepsen_like.tunnel.answering import AnsweringCrowd, Tally
from jepsen_like.tunnel.user import plug

ACTIVE_EVERY = 20
ACTIVE_MAX = 500  # Each is a neighbor of the inside host, and all namespaces share one table of 1,024.
TIMEOUT_S = 180.0
ASK_EVERY_S = 0.1


async def takeover(site: GatewaySite, crowd: AnsweringCrowd, settle_seconds: float) -> dict[str, Any]:
    """Power off the first client's gateway. It is not the leader, so the results include no election."""
    await site.wait_healthy()
    victim = await site.owner(client_name(0))
    survivors = set(site.node_ids) - {victim}
    await until(lambda: site.is_led_by(survivors), "another gateway leads")
    await until(lambda: _are_warm(site, survivors, len(crowd.keys)), "each standby has all clients")
    theirs = set(site.peers(victim))
    moved = [number for number, key in enumerate(crowd.keys) if key in theirs]
    active = moved[::ACTIVE_EVERY][:ACTIVE_MAX]
    await asyncio.to_thread(crowd.connect, active)
    await _tally_when(crowd, lambda tally: tally.served == len(active), "the active clients are connected")
    await asyncio.sleep(settle_seconds)
    if await site.owner(client_name(0)) != victim:
        raise BenchFailed(f"{victim} lost its clients before the fault; use a quieter machine or a longer lease")

    before = _cpu_seconds(site, crowd, survivors)
    await asyncio.to_thread(crowd.begin)
    off_s = time.monotonic()
    _switch_off(site, victim)

    def is_done(tally: Tally) -> bool:
        return tally.served == len(active) and tally.shaken >= len(moved)

    tally = await _tally_when(
        crowd, is_done, f"{len(active):,} clients are served, and {len(moved):,} have a handshake"
    )
    after = _cpu_seconds(site, crowd, survivors)
    return {
        "moved": len(moved),
        "active": len(active),
        "active_served_s": tally.served_s - off_s,
        "all_handshakes_s": tally.shaken_s - off_s,
        "initiations": tally.initiations,
        "cookie_replies": tally.cookie_replies,
        **{name: after[name] - seconds for name, seconds in before.items()},
    }


async def _are_warm(site: GatewaySite, node_ids: Collection[str], count: int) -> bool:
    """Only a warm standby reports this number."""
    return all([(await site.clients[node_id].status()).get("warm_clients", count) == count for node_id in node_ids])


def _switch_off(site: GatewaySite, node_id: str) -> None:
    site.kill(node_id)
    for interface in site.net.cards:
        plug(site.net, site.hosts[node_id], interface, "down")
    site.tunnels[node_id].remove()


async def _tally_when(crowd: AnsweringCrowd, holds: Callable[[Tally], bool], what: str) -> Tally:
    end_s = time.monotonic() + TIMEOUT_S
    while not holds(tally := await asyncio.to_thread(crowd.tally)):
        if time.monotonic() > end_s:
            raise BenchFailed(f"timed out after {TIMEOUT_S:g} seconds waiting until {what}; tally: {tally}")
        await asyncio.sleep(ASK_EVERY_S)
    return tally


def _cpu_seconds(site: GatewaySite, crowd: AnsweringCrowd, node_ids: Collection[str]) -> dict[str, float]:
    """Return the resource usage of these gateways and the clients so far, keyed by figure name."""
    pids = {
        "takeover_cpu_s": [site.processes[node_id].pid for node_id in node_ids],
        "takeover_wireguard_go_cpu_s": [pid for node_id, pid in site.device_pids().items() if node_id in node_ids],
        "takeover_clients_cpu_s": [crowd.process.pid],
    }
    return {
        name: sum(processes.cpu_seconds(pid, with_children=True) or 0.0 for pid in some) for name, some in pids.items()
    }
