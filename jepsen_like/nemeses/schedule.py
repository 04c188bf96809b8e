"""Generates a seeded fault schedule, and executes it.

There are two lanes of faults, so that faults of different families happen together. One family is never in both lanes
at the same time. Every family occurs once before any repeats, so that a short run covers as many as possible. The
history records every start and stop twice: when it was ordered, and when it had taken effect.
"""

import asyncio
import random
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from jepsen_like.checkers.availability import sides_of
from jepsen_like.cluster.faulty import FaultyCluster
from jepsen_like.nemeses.disk import Disk, Wipe, back
from jepsen_like.nemeses.fault import Detail, Nemesis, NotNow
from jepsen_like.nemeses.machines import Clock, Kill, Leader, Pause, Power
from jepsen_like.nemeses.members import Members
from jepsen_like.nemeses.network import Packet, Partition
from jepsen_like.nemeses.restore import Restore
from jepsen_like.nemeses.upgrade import Upgrade

NEMESES: dict[str, Nemesis] = {
    nemesis.name: nemesis
    for nemesis in (
        Partition(),
        Kill(),
        Pause(),
        Clock(),
        Disk(),
        Packet(),
        Leader(),
        Wipe(),
        Power(),
        Members(),
        Upgrade(),
        Restore(),
    )
}
ALL = "all"
# Not in ALL, because most checkers can verify less about a lost cluster than about one that survives the run.
APART = (Restore.name,)
LANES = 2
CALM_S = (1.0, 4.0)  # between two faults of a lane
FAULT_S = (1.0, 6.0)  # some shorter than a lease, some longer
CALM_AT_END_S = 2.0
HEAL_WAIT_S = 90.0  # for one family; a cluster may have to be restored
UNDO_AGAIN_S = 0.5

Record = Callable[[str, dict[str, Any]], None]


class Planned(NamedTuple):
    """One fault of the plan. Times are seconds since the run began."""

    at_s: float
    until_s: float
    name: str
    detail: Detail


def parse_names(text: str) -> list[str]:
    """Parse "kill,pause", "all", "all,restore" or "none". Raises ValueError if a name is unknown."""
    names = [name.strip() for name in text.split(",") if name.strip()]
    if names == ["none"] or not names:
        return []
    if ALL in names:
        return [name for name in NEMESES if name not in APART or name in names]
    unknown = [name for name in names if name not in NEMESES]
    if unknown:
        raise ValueError(f"unknown nemesis {unknown[0]!r}; choose from {', '.join(NEMESES)}, {ALL} and none")
    return list(dict.fromkeys(names))


def plan(names: Sequence[str], nodes: Sequence[str], seed: int, time_limit_s: float) -> list[list[Planned]]:
    """Plan the faults of each lane. The same arguments give the same plan."""
    lanes: list[list[Planned]] = []
    for lane in range(min(LANES, len(names))):
        rng = random.Random(f"{seed}:nemesis:{lane}")
        others = [fault for faults in lanes for fault in faults]
        lanes.append(_lane(names, nodes, rng, time_limit_s - CALM_AT_END_S, others))
    return lanes


def _lane(
    names: Sequence[str], nodes: Sequence[str], rng: random.Random, end_s: float, others: Sequence[Planned]
) -> list[Planned]:
    faults: list[Planned] = []
    at_s = rng.uniform(*CALM_S) / 2
    while True:
        until_s = at_s + rng.uniform(*FAULT_S)
        if until_s > end_s:
            return faults
        taken = {other.name for other in others if other.at_s < until_s + 1 and at_s < other.until_s + 1}
        free = [name for name in names if name not in taken]
        planned = {fault.name for fault in (*others, *faults)}
        if free:
            name = rng.choice([name for name in free if name not in planned] or free)
            detail = NEMESES[name].plan(rng, nodes)
            faults.append(Planned(round(at_s, 3), round(until_s, 3), name, detail))
        at_s = until_s + rng.uniform(*CALM_S)


class Nemeses:
    """Executes a plan. `record(f, value)` writes to the history, and `current` lists the active faults."""

    def __init__(
        self, cluster: FaultyCluster, lanes: Sequence[Sequence[Planned]], now_s: Callable[[], float], record: Record
    ):
        self._cluster = cluster
        self._lanes = lanes
        self._now_s = now_s
        self._record = record
        self.current: dict[str, str] = {}
        self.done: dict[str, int] = {}
        self.left_out: dict[str, int] = {}
        self._why_left_out: dict[str, str] = {}  # the last reason for each family
        self.rebuilt: list[str] = []
        cluster.on_rebuild = self._rebuild

    def why_never(self, name: str) -> str:
        """Return why no fault of this family has happened, or an empty string if one has."""
        if name in self.done:
            return ""
        return self._why_left_out.get(name, "the run was too short for it; raise --time-limit")

    async def run(self) -> None:
        """Run all lanes. A caller that cancels this must call `heal` afterwards."""
        async with asyncio.TaskGroup() as group:
            for lane in self._lanes:
                group.create_task(self._run_lane(lane))

    async def _run_lane(self, lane: Sequence[Planned]) -> None:
        late_s = 0.0  # Some faults take longer than planned. Later ones keep their spacing and duration.
        for fault in lane:
            await asyncio.sleep(max(0.0, fault.at_s + late_s - self._now_s()))
            await self._one(NEMESES[fault.name], fault, fault.until_s + late_s)
            late_s = max(late_s, self._now_s() - fault.until_s)

    async def _one(self, nemesis: Nemesis, fault: Planned, until_s: float) -> None:
        kind = fault.name
        self._say("fault", kind, False, [], fault.detail)
        try:
            done = await nemesis.start(self._cluster, fault.detail)
            if not done.nodes:
                raise NotNow("its nodes were down, or another fault was changing them")
        except NotNow as why:
            self._why_left_out[kind] = str(why)
            self.left_out[kind] = self.left_out.get(kind, 0) + 1
            self._say("skipped", kind, False, [], {"why": str(why)})
            return
        self.done[kind] = self.done.get(kind, 0) + 1
        shown_kind = done.kind or kind
        self._say("fault", shown_kind, True, done.nodes, done.detail)
        struck = sides_of(done.detail) or ",".join(done.nodes)
        self.current[kind] = f"{shown_kind} {done.detail.get('form', '')} {struck}"
        try:
            await asyncio.sleep(max(0.0, until_s - self._now_s()))
            self._say("heal", shown_kind, False, done.nodes, {})
            await self._undo(nemesis, fault.detail)
            self._say("heal", shown_kind, True, done.nodes, {})
        finally:
            self.current.pop(kind, None)

    async def _undo(self, nemesis: Nemesis, detail: Detail) -> None:
        """Undo a fault. If other faults prevent that, try again."""
        while True:
            try:
                return await nemesis.stop(self._cluster, detail)
            except NotNow:
                await asyncio.sleep(UNDO_AGAIN_S)

    def _rebuild(self, f: str, node: str, why: str) -> None:
        """Record that a node that refused its damaged files starts with an empty disk, or serves again after that."""
        if f == "fault":
            self.rebuilt.append(node)
        self._say(f, "rebuild", True, [node], {"refused": why} if why else {})

    def _say(self, f: str, kind: str, effective: bool, nodes: Sequence[str], detail: Mapping[str, Any]) -> None:
        value = {"kind": kind, "effective": effective, "nodes": list(nodes), "detail": dict(detail)}
        self._record(f, value)

    async def heal(self) -> None:
        """Undo every fault, and start every node. Raises RuntimeError at the end if some of that failed."""
        self._cluster.changing.clear()
        self._record("heal", {"kind": ALL, "effective": False, "nodes": [], "detail": {}})
        problems = []
        steps = [(name, nemesis.heal) for name, nemesis in NEMESES.items()]
        steps.append(("rebuild", back))  # last, because only started nodes can refuse
        for name, step in steps:
            try:
                async with asyncio.timeout(HEAL_WAIT_S):
                    await step(self._cluster)
            except Exception as problem:  # reported below, after all other steps
                problems.append(f"{name}: {problem!r}")
        self._record("heal", {"kind": ALL, "effective": True, "nodes": [], "detail": {"problems": problems}})
        if problems:
            raise RuntimeError("; ".join(problems))
