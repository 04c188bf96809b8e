"""Measures each call of a host in round trips between the nodes, which is what it costs between distant sites.

Three embedded nodes talk through proxies whose delay is so long that CPU and disk time hardly count.
"""

import asyncio
import contextlib
import itertools
import random
import time
from collections.abc import AsyncIterator, Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, NamedTuple

from jepsen_like.bench.caller_process import BenchFailed
from jepsen_like.bench.peers.base import NODES
from jepsen_like.bench.run import Say
from jepsen_like.bench.trials.base import Figure, TrialResult
from jepsen_like.cluster.proxy import Proxies, Shape
from raftstore import Binding, Node, SessionHandle, SessionHost
from raftstore.local import free_ports, local_cluster

ROUND_TRIP_S = 0.2
SETTLE_S = 2 * ROUND_TRIP_S  # After this time no message about an earlier call is in flight.
TIMING = {
    "election_timeout_min_ms": 3_000,
    "election_timeout_max_ms": 6_000,
    "heartbeat_interval_ms": 600,
    "lease_ttl_ms": 30_000,
    "loop_stall_max_ms": 30_000,
    "op_timeout_ms": 10_000,
}
BINDING = Binding("t1", "udp", "198.51.100.7:51820")
VALUE = b"first"
LAST_VALUE = b"last"
UNIT = "round trips"

LEADER = "the leader"
FOLLOWER = "a follower"
OTHER_FOLLOWER = "another follower"

HostCall = Literal["get", "login", "save", "close", "logout", "reconnect", "get and reconnect", "login that replaces"]
CALLS_AT_ONE_NODE: tuple[HostCall, ...] = ("get", "login", "save", "close", "logout", "reconnect")


class Scenario(NamedTuple):
    """A call at the node `caller`, after a client has logged in at the node `owner`."""

    call: HostCall
    owner: str
    caller: str
    last_value: bytes | None = None

    @property
    def name(self) -> str:
        place = f"at {self.owner}" if self.owner == self.caller else f"from {self.owner} to {self.caller}"
        return f"{self.call}, {place}" + (", with a last value" if self.last_value else "")


SCENARIOS = (
    *(Scenario(call, node, node) for call in CALLS_AT_ONE_NODE for node in (FOLLOWER, LEADER)),
    Scenario("get and reconnect", FOLLOWER, OTHER_FOLLOWER),
    Scenario("get and reconnect", FOLLOWER, OTHER_FOLLOWER, LAST_VALUE),
    Scenario("get and reconnect", FOLLOWER, LEADER),
    Scenario("get and reconnect", LEADER, FOLLOWER),
    Scenario("login that replaces", FOLLOWER, OTHER_FOLLOWER),
)


class CallCost(NamedTuple):
    """The round trips of a call. If it replaces a handle, `unserved` is the part in which neither handle is live."""

    whole: float
    unserved: float | None


@dataclass(frozen=True)
class RoundTrips:
    """Each scenario runs `repeats` times. The fastest run counts, because other load only adds time."""

    repeats: int = 3
    name: str = "round-trips"
    about: str = "round trips between the nodes for each call of a host, over delayed links"

    @property
    def estimate_seconds(self) -> float:
        return 10 + 1.4 * self.repeats * len(SCENARIOS)

    async def run(self, directory: Path, say: Say) -> TrialResult:
        result = TrialResult({"round_trip_ms": ROUND_TRIP_S * 1_000, "calls": {}}, [])
        async with _distant_nodes() as nodes:
            hosts = _TimedHosts(nodes)
            for scenario in SCENARIOS:
                say(f"{self.name}: {scenario.name} ...")
                costs = [await hosts.measure(scenario) for _ in range(self.repeats)]
                least = min(costs, key=lambda cost: cost.whole)
                result.figures["calls"][scenario.name] = least._asdict()
                result.findings += self._findings(scenario, least)
        return result

    def _findings(self, scenario: Scenario, cost: CallCost) -> list[Figure]:
        found = [Figure(scenario.name, cost.whole, UNIT)]
        if cost.unserved is not None:
            found.append(Figure(f"{scenario.name}: unserved", cost.unserved, UNIT))
        return found


@contextlib.asynccontextmanager
async def _distant_nodes() -> AsyncIterator[Collection[Node]]:
    """Run three nodes that are ROUND_TRIP_S apart, except while they start and stop."""
    ports = {}
    tables = {}
    for node_id in NODES:
        proxy_port, node_port = free_ports(2)
        ports[node_id] = (proxy_port, node_port)
        tables[node_id] = {"peer": f"127.0.0.1:{proxy_port}", "bind": f"127.0.0.1:{node_port}"}
    proxies = Proxies(ports, lambda _port: "any node", random.Random(0))  # Only a cut depends on who dials.
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(proxies.close)
        await proxies.start()
        nodes = await stack.enter_async_context(local_cluster(tables, timing=TIMING))
        proxies.shape(Shape(delay_ms=ROUND_TRIP_S * 1_000 / 2))
        stack.callback(proxies.shape, Shape())
        yield nodes.values()


class _TimedHosts:
    """A host at each node, by its role. They time one call at a time."""

    def __init__(self, nodes: Collection[Node]) -> None:
        leader_first = sorted(nodes, key=lambda node: node.status()["role"] != "leader")
        self._leader = leader_first[0]
        self._term = self._leader.status()["term"]
        self._hosts = {
            role: SessionHost(node, on_release=self._release, release_veto=True)
            for role, node in zip((LEADER, FOLLOWER, OTHER_FOLLOWER), leader_first, strict=True)
        }
        self._ids = (f"client-{number}" for number in itertools.count())
        self._last_values: dict[str, bytes | None] = {}
        self._released_s: dict[str, float] = {}

    async def measure(self, scenario: Scenario) -> CallCost:
        session_id = next(self._ids)
        self._last_values[session_id] = scenario.last_value
        handle = await self._hosts[scenario.owner].login(session_id, binding=BINDING, value=VALUE)
        await asyncio.sleep(SETTLE_S)

        began_s = time.monotonic()
        successor = await self._call(scenario, handle)
        ended_s = time.monotonic()

        if self._leader.status()["term"] != self._term:
            raise BenchFailed(f"{scenario.name}: there was an election; run the trial on an idle machine")
        whole = (ended_s - began_s) / ROUND_TRIP_S
        if successor is None:
            return CallCost(whole, None)
        if handle or not successor or successor.value != (scenario.last_value or VALUE):
            raise BenchFailed(f"{scenario.name}: the new handle has not taken over the session with its value")
        return CallCost(whole, (ended_s - self._released_s[session_id]) / ROUND_TRIP_S)

    async def _call(self, scenario: Scenario, handle: SessionHandle) -> SessionHandle | None:
        """Make the call, and return the handle that replaces this one, if any."""
        host = self._hosts[scenario.caller]
        match scenario.call:
            case "get":
                await host.get(handle.session_id)
            case "login":
                await host.login(next(self._ids), binding=BINDING, value=VALUE)
            case "save":
                await handle.save(b"saved")
            case "close":
                await handle.close()
            case "logout":
                await handle.logout()
            case "reconnect":
                return await host.reconnect(handle.session, binding=BINDING, counter=1)
            case "get and reconnect":
                return await host.reconnect(await host.get(handle.session_id), binding=BINDING, counter=1)
            case "login that replaces":
                return await host.login(handle.session_id, binding=BINDING, value=VALUE)
        return None

    async def _release(self, handle: SessionHandle) -> bytes | None:
        self._released_s.setdefault(handle.session_id, time.monotonic())
        return self._last_values.pop(handle.session_id, None)
