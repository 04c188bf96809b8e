"""Measures how WireGuard gateways cope with many clients, and what the gate and the probes cost.

Each mode and each number of clients gets three new gateways, which `gateway_site.py` describes. The clients are always
imported, because all other measurements need them.
"""

import asyncio
import contextlib
import itertools
import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from jepsen_like.bench import processes
from jepsen_like.bench.run import Say
from jepsen_like.bench.trials import gateway_findings
from jepsen_like.bench.trials.base import Figure, TrialResult
from jepsen_like.bench.trials.gate_cost import gate_cost
from jepsen_like.bench.trials.gateway_probes import probe_cost
from jepsen_like.bench.trials.gateway_site import CLIENTS_MAX, GatewaySite, until
from jepsen_like.bench.trials.gateway_takeover import takeover
from jepsen_like.cluster.installation import Installation
from jepsen_like.cluster.namespaces import why_no_namespaces
from jepsen_like.tunnel.answering import AnsweringCrowd, client_address
from raftstore.config.tables import FLOATING, SHARED
from raftstore.protocol.gateway_names import ADDRESS
from raftstore.testing.devices import implementation, why_no_tunnel
from raftstore.testing.network import SERVER_KEY
from raftstore.wireguard.clients.entry import CLIENTS, ClientEntry
from raftstore.wireguard.clients.keys import new_key, public_key

MODES = (SHARED, FLOATING)
WITH_OWN_SITES = ("gate", "probes")  # These measurements need none of the many clients.
MEASUREMENTS = ("import", "rest", "list", "add", "change", "takeover", *WITH_OWN_SITES)  # in the order of a run
CHANGE_PAIRS = 10  # how often a client is added to the table and removed again


@dataclass(frozen=True)
class GatewaysTrial:
    """The sizes of the trial.

    After the import the gateways get `settle_seconds` to settle, and are then watched for `seconds`. The
    installations in `beside` alternate with this one in every measurement that needs the clients.
    """

    client_counts: tuple[int, ...] = (250, 1_000, 10_000)
    modes: tuple[str, ...] = MODES
    measurements: tuple[str, ...] = MEASUREMENTS
    timing: Mapping[str, int] | None = None  # keys of the table [timing] in cluster.conf
    settle_seconds: float = 5.0
    seconds: float = 20.0
    repeats: int = 3  # of each command
    gate_turns: int = 300
    beside: Sequence[Installation] = ()
    name: str = "gateways"
    about: str = "WireGuard gateways with many clients, and the cost of the gate"

    @property
    def estimate_seconds(self) -> float:
        rest_s = self.settle_seconds + self.seconds * ("rest" in self.measurements)
        clients_s = sum(10 + rest_s + count / 200 for count in self._counts)
        gate_s = self.gate_turns / 50 * ("gate" in self.measurements)
        probes_s = (15 + self.repeats * self.seconds) * ("probes" in self.measurements)
        return len(self.modes) * (1 + len(self.beside)) * clients_s + gate_s + probes_s

    @property
    def _counts(self) -> tuple[int, ...]:
        """The numbers of clients."""
        return () if set(self.measurements) <= set(WITH_OWN_SITES) else self.client_counts

    async def run(self, directory: Path, say: Say) -> TrialResult:
        if why := why_no_tunnel() or why_no_namespaces():
            return TrialResult({}, [Figure(f"{self.name}: {self.about}", None, "", note=why)])
        turns = itertools.product(self.modes, self._counts, (None, *self.beside))
        rows = [await self._measure(mode, count, installation, say) for mode, count, installation in turns]
        figures: dict[str, Any] = {"wireguard": implementation(), "timing": dict(self.timing or {}), "rows": rows}
        if "gate" in self.measurements:
            say("gateways: datagrams with and without the gate ...")
            figures["gate"] = await asyncio.to_thread(gate_cost, self.gate_turns)
        if "probes" in self.measurements:
            say(f"gateways: {self.modes[-1]}, with and without probes ...")
            figures["probes"] = await probe_cost(self.modes[-1], self.timing, self.repeats * self.seconds)
        return TrialResult(figures, gateway_findings.findings(rows, figures.get("probes")))

    async def _measure(self, mode: str, count: int, installation: Installation | None, say: Say) -> dict[str, Any]:
        """Return the figures of one mode with this many clients."""
        title = f"gateways: {mode}, {count:,} clients" + (f", {installation.name}" if installation else "")
        site = GatewaySite(mode, self.timing, installation=installation)
        async with site, contextlib.AsyncExitStack() as stack:
            crowd = stack.enter_context(contextlib.closing(AnsweringCrowd(site.net.near, count)))
            await asyncio.to_thread(crowd.tally)  # It has generated its keys by then.
            steps = {"rest": self._rest, "list": self._list, "add": self._add, "change": _change}
            steps["takeover"] = partial(takeover, crowd=crowd, settle_seconds=self.settle_seconds)
            chosen = {name: step for name, step in steps.items() if name in self.measurements}
            await site.wait_healthy()
            pids = ", ".join(str(process.pid) for process in site.processes.values())
            say(f"{title}, import (the nodes are the processes {pids}) ...")
            row = {"mode": mode, "clients": count, "empty_resident_bytes": _memory(site)}
            if installation is not None:
                row["installation"] = installation.name
            row |= await _import(site, crowd.keys)
            if chosen:
                await site.give_endpoints()
                await asyncio.sleep(self.settle_seconds)
            for name, step in chosen.items():
                say(f"{title}, {name} ...")
                row |= await step(site)
            return row

    async def _rest(self, site: GatewaySite) -> dict[str, Any]:
        """Watch the gateways while they are idle. Each figure is the maximum over all gateways."""
        begun_s = time.monotonic()
        before = _used(site)
        await asyncio.sleep(self.seconds)
        after = _used(site)
        took_s = time.monotonic() - begun_s
        rates = {
            name: {node_id: processes.rate(before[name][node_id], used, took_s) for node_id, used in by_node.items()}
            for name, by_node in after.items()
        }
        devices = [processes.resident_bytes(pid) for pid in site.device_pids().values()]
        return {
            **{name: _most(list(by_node.values())) for name, by_node in rates.items()},
            "resident_bytes": _memory(site),
            "wireguard_go_resident_bytes": _most(devices),
            "rest_by_node": rates,
        }

    async def _list(self, site: GatewaySite) -> dict[str, Any]:
        return {
            "list_s": statistics.median([await site.command("list") for _ in range(self.repeats)]),
            "list_json_s": statistics.median([await site.command("list", "-o", "json") for _ in range(self.repeats)]),
        }

    async def _add(self, site: GatewaySite) -> dict[str, Any]:
        """Each new client is removed again, so that it does not count among those of the takeover."""
        times_s = []
        for _ in range(self.repeats):
            times_s.append(await site.command("add", "one-more"))
            await until(lambda: site.change_clients({"one-more": None}), "a client is removed")
        return {"add_s": statistics.median(times_s)}


async def _import(site: GatewaySite, keys: Sequence[str]) -> dict[str, Any]:
    serving = [await site.owner(ADDRESS)] if site.setup.mode == FLOATING else site.node_ids
    path = site.write_server_file(keys)
    begun_s = time.monotonic()
    command_s = await site.command("import", str(path))
    return {"import_command_s": command_s, "import_s": await site.all_served_at(serving) - begun_s}


async def _change(site: GatewaySite) -> dict[str, Any]:
    """Change the table many times in a row, so that each change waits for the gateways to process the previous one."""
    api = site.clients[site.node_ids[0]]
    entry = ClientEntry(public_key(new_key()), (client_address(CLIENTS_MAX),), public_key(SERVER_KEY))

    async def in_a_row() -> list[float]:
        version = (await api.read_table()).version
        times_s = []
        for value in (entry.pack(), None) * CHANGE_PAIRS:
            begun_s = time.monotonic()
            version = await api.change_table(version, {CLIENTS + "changing": value})
            times_s.append(time.monotonic() - begun_s)
        return times_s

    return {"change_ms": 1_000 * statistics.median(await until(in_a_row, "the table is changed"))}


def _used(site: GatewaySite) -> dict[str, dict[str, float | None]]:
    """Return each gateway's resource usage so far, keyed by the name of the corresponding rate."""

    def percent(pid: int) -> float | None:
        seconds = processes.cpu_seconds(pid, with_children=True)
        return None if seconds is None else 100 * seconds

    nodes = {node_id: process.pid for node_id, process in site.processes.items()}
    return {
        "core_percent": {node_id: percent(pid) for node_id, pid in nodes.items()},
        "wireguard_go_core_percent": {node_id: percent(pid) for node_id, pid in site.device_pids().items()},
        "written_bytes_per_second": {node_id: processes.written_bytes(pid) for node_id, pid in nodes.items()},
    }


def _memory(site: GatewaySite) -> float | None:
    return _most([processes.resident_bytes(process.pid) for process in site.processes.values()])


def _most(values: list[float | None] | list[int | None]) -> float | None:
    """Return the greatest value, or None unless all are known."""
    known = [value for value in values if value is not None]
    return max(known) if known and len(known) == len(values) else None
