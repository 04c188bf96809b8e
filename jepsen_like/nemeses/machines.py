"""Kills and pauses processes, cuts the power and changes clocks. Also restarts nodes and moves leadership."""

import asyncio
import contextlib
import random
from collections.abc import Sequence

from jepsen_like.cluster.cluster import CALL_TIMEOUT_S
from jepsen_like.cluster.faulty import FaultyCluster
from jepsen_like.cluster.programs import MAX_CLOCK_DRIFT_PPM
from jepsen_like.nemeses.fault import Detail, Done, NotNow, chosen, named
from raftstore.client import Client
from raftstore.errors import RaftstoreError

RATE_PPM_MAX = MAX_CLOCK_DRIFT_PPM * 45 // 100
JUMPS_MS = (-86_400_000, -3_600_000, -61_000, -900, 900, 61_000, 3_600_000, 86_400_000)
DRAIN_WAIT_S = 4.0
BETWEEN_S = 1.0  # the pause between two nodes that are restarted one by one


class Kill:
    """SIGKILL one node, a minority, or all at once. They come back when the fault stops, or immediately (`flap`)."""

    name = "kill"

    def why_not(self, cluster: FaultyCluster) -> str:
        return ""

    def plan(self, rng: random.Random, nodes: Sequence[str]) -> Detail:
        return chosen(rng, nodes, ("one", "one", "minority", "all", "flap"))

    async def start(self, cluster: FaultyCluster, detail: Detail) -> Done:
        nodes = [await named(cluster, target) for target in detail["targets"]]
        nodes = [node for node in nodes if cluster.is_running(node)]
        for node in nodes:
            cluster.kill(node)
        if detail["form"] == "flap":
            for node in nodes:
                if node not in cluster.changing:
                    cluster.start(node)
        return Done(nodes, {"form": detail["form"]})

    async def stop(self, cluster: FaultyCluster, detail: Detail) -> None:
        await self.heal(cluster)

    async def heal(self, cluster: FaultyCluster) -> None:
        cluster.start_all()


class Pause:
    """SIGSTOP one node, a minority, or all at once, while time passes and requests queue up.

    `starve` stops and continues one node many times a second, as if it got too little CPU time.
    """

    name = "pause"

    def why_not(self, cluster: FaultyCluster) -> str:
        return ""

    def plan(self, rng: random.Random, nodes: Sequence[str]) -> Detail:
        return chosen(rng, nodes, ("one", "one", "one", "minority", "all", "starve"))

    async def start(self, cluster: FaultyCluster, detail: Detail) -> Done:
        nodes = [await named(cluster, target) for target in detail["targets"]]
        nodes = [node for node in nodes if cluster.is_running(node) and node not in cluster.changing]
        for node in nodes:
            if detail["form"] == "starve":
                cluster.starve(node)
            else:
                cluster.freeze(node)
        return Done(nodes, {"form": detail["form"]})

    async def stop(self, cluster: FaultyCluster, detail: Detail) -> None:
        await self.heal(cluster)

    async def heal(self, cluster: FaultyCluster) -> None:
        await cluster.feed()
        for node in cluster.node_ids:
            if cluster.is_frozen(node):
                cluster.thaw(node)


class Power:
    """Cut the power of one node, a minority, or all at once. Unsynced data is lost."""

    name = "power"

    def why_not(self, cluster: FaultyCluster) -> str:
        return cluster.unavailable.get(
            "power", "" if cluster.disks is not None else "the disks of this cluster cannot lose power"
        )

    def plan(self, rng: random.Random, nodes: Sequence[str]) -> Detail:
        return chosen(rng, nodes, ("one", "minority", "all", "all"))

    async def start(self, cluster: FaultyCluster, detail: Detail) -> Done:
        disks = cluster.disks
        assert disks is not None
        nodes = [await named(cluster, target) for target in detail["targets"]]
        nodes = [node for node in nodes if disks.is_on(node) and node not in cluster.changing]
        if not nodes:
            raise NotNow("the nodes are already powered off, or another fault is changing them")
        cluster.may_end.update(nodes)
        disks.cut_power(nodes)
        for node in nodes:
            cluster.kill(node)
        for node in nodes:
            disks.unmount(node)
        cluster.without_power.update(nodes)
        return Done(nodes, {"form": detail["form"]})

    async def stop(self, cluster: FaultyCluster, detail: Detail) -> None:
        await self.heal(cluster)

    async def heal(self, cluster: FaultyCluster) -> None:
        if cluster.disks is None:
            return
        for node in cluster.node_ids:
            cluster.disks.mount(node)
        cluster.without_power.clear()
        cluster.start_all()


class Clock:
    """Jump wall clocks arbitrarily, and skew the rate of monotonic clocks within the configured bound.

    The bound is for the difference between two nodes, so each clock stays within half of it.
    """

    name = "clock"

    def why_not(self, cluster: FaultyCluster) -> str:
        return cluster.unavailable.get("clock", "")

    def plan(self, rng: random.Random, nodes: Sequence[str]) -> Detail:
        jumps = {node: rng.choice(JUMPS_MS) if rng.random() < 0.6 else 0 for node in nodes}
        extremes = rng.random() < 0.5
        rates = {}
        for node in nodes:
            rates[node] = rng.choice((-1, 1)) * RATE_PPM_MAX if extremes else rng.randint(-RATE_PPM_MAX, RATE_PPM_MAX)
        return {"jump_ms": jumps, "rate_ppm": rates}

    async def start(self, cluster: FaultyCluster, detail: Detail) -> Done:
        for node in cluster.node_ids:
            cluster.shims[node].jump_wall(detail["jump_ms"][node])
            cluster.shims[node].run_at(detail["rate_ppm"][node])
        return Done(list(cluster.node_ids), detail)

    async def stop(self, cluster: FaultyCluster, detail: Detail) -> None:
        await self.heal(cluster)

    async def heal(self, cluster: FaultyCluster) -> None:
        for shim in cluster.shims.values():
            shim.heal_clock()


class Leader:
    """Hand leadership over (`transfer`), restart all nodes one by one (`restart`), or drain and restart one."""

    name = "leader"

    def why_not(self, cluster: FaultyCluster) -> str:
        return ""

    def plan(self, rng: random.Random, nodes: Sequence[str]) -> Detail:
        form = rng.choice(("transfer", "transfer", "restart", "drain"))
        order = rng.sample(list(nodes), len(nodes))
        return {"form": form, "order": order[:1] if form == "drain" else order}

    async def start(self, cluster: FaultyCluster, detail: Detail) -> Done:
        if detail["form"] == "transfer":
            return await self._transfer(cluster, detail["order"])
        done = []
        for node in detail["order"]:
            if node in cluster.changing or not cluster.is_running(node) or cluster.is_frozen(node):
                continue
            if detail["form"] == "drain":
                await self._drain(cluster, node)
            await cluster.stop(node)
            if node not in cluster.changing:
                cluster.start(node)
            done.append(node)
            await asyncio.sleep(BETWEEN_S)
        kind = "drain" if detail["form"] == "drain" else ""
        return Done(done, {"form": detail["form"]}, kind)

    async def _transfer(self, cluster: FaultyCluster, order: Sequence[str]) -> Done:
        leader = await cluster.leader()
        if leader is None:
            raise NotNow("nobody leads")
        target = next(node for node in order if node != leader or len(order) == 1)
        said = "done"
        async with Client(cluster.endpoint(leader), timeout_s=CALL_TIMEOUT_S) as client:
            try:
                await client.transfer_leadership(target)
            except RaftstoreError as refusal:
                said = str(refusal)
        return Done([leader, target], {"form": "transfer", "said": said})

    async def _drain(self, cluster: FaultyCluster, node: str) -> None:
        async with Client(cluster.endpoint(node), timeout_s=DRAIN_WAIT_S) as client:
            with contextlib.suppress(RaftstoreError):
                await client.drain()

    async def stop(self, cluster: FaultyCluster, detail: Detail) -> None:
        await self.heal(cluster)

    async def heal(self, cluster: FaultyCluster) -> None:
        cluster.start_all()
