"""Measures the CPU time that probes cost a gateway, which probes two others and is probed by them.

A site with probes and one without run at the same time, so both see the same machine load, and the difference between
them is the cost. Both are measured for the same duration, and have no clients.
"""

import asyncio
import statistics
import time
from collections.abc import Mapping
from typing import Any

from jepsen_like.bench import processes
from jepsen_like.bench.trials.gateway_site import GatewaySite, until


async def probe_cost(mode: str, timing: Mapping[str, int] | None, seconds: float) -> dict[str, Any]:
    """Return each gateway's CPU usage in percent of a core, and the difference between the two sites' means."""
    async with GatewaySite(mode, timing) as probing, GatewaySite(mode, timing, probe=False) as quiet:

        async def are_proven() -> bool:
            found = [(await api.status()).get("probed", {}) for api in probing.clients.values()]
            return all(set(steps.values()) == {"passes"} for steps in found)

        await until(are_proven, "all gateways pass their probes")
        begun_s = time.monotonic()
        before = [_cpu_seconds(site) for site in (probing, quiet)]
        await asyncio.sleep(seconds)
        after = [_cpu_seconds(site) for site in (probing, quiet)]
        took_s = time.monotonic() - begun_s
    with_probes, without = (
        [100 * (end - start) / took_s for start, end in zip(starts, ends, strict=True)]
        for starts, ends in zip(before, after, strict=True)
    )
    cost = statistics.mean(with_probes) - statistics.mean(without)
    return {"mode": mode, "with_probes_percent": with_probes, "without_probes_percent": without, "cost_percent": cost}


def _cpu_seconds(site: GatewaySite) -> list[float]:
    """Return each node's usage so far, including its child programs and its `wireguard-go`."""
    devices = site.device_pids()
    of_each = ([process.pid, *([devices[n]] if n in devices else [])] for n, process in site.processes.items())
    return [sum(processes.cpu_seconds(pid, with_children=True) or 0.0 for pid in pids) for pids in of_each]
