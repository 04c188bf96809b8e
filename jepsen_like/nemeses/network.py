"""Network faults: partitions between directed pairs of nodes, and delayed, duplicated or dropped packets."""

import random
from collections.abc import Collection, Sequence

from jepsen_like.cluster.faulty import FaultyCluster
from jepsen_like.cluster.hosts import Pair
from jepsen_like.cluster.proxy import Shape
from jepsen_like.nemeses.fault import LEADER, Detail, Done, NotNow, named, one_or_leader

FORMS = ("isolate", "deaf", "mute", "one-way", "halves", "bridge", "ring")
KEPT_ON_LOOPBACK = ("delay_ms", "jitter_ms")


class Partition:
    """Cut the network in one of several forms.

    `isolate` cuts off one node. A `deaf` node receives nothing, and nothing that a `mute` node sends arrives. `one-way`
    cuts one direction of one link. `halves` cannot reach each other. A `bridge` is one node that reaches both halves.
    In a `ring` every node reaches a majority, but no two reach the same one.
    """

    name = "partition"

    def why_not(self, cluster: FaultyCluster) -> str:
        return "" if len(cluster.node_ids) > 1 else "a single node has no links to cut"

    def plan(self, rng: random.Random, nodes: Sequence[str]) -> Detail:
        order = rng.sample(list(nodes), len(nodes))
        form = rng.choice(FORMS if len(nodes) > 2 else FORMS[:4])
        return {"form": form, "order": order, "target": one_or_leader(rng, nodes)}

    async def start(self, cluster: FaultyCluster, detail: Detail) -> Done:
        order = list(detail["order"])
        if detail["form"] in FORMS[:4]:
            first = await named(cluster, detail["target"]) if detail["target"] == LEADER else detail["target"]
            order = [first, *(node for node in order if node != first)]
        pairs = pairs_of(detail["form"], order)
        await cluster.cut(pairs)
        applied = {"form": detail["form"], "pairs": [list(pair) for pair in sorted(pairs)]}
        return Done(sorted({node for pair in pairs for node in pair}), applied)

    async def stop(self, cluster: FaultyCluster, detail: Detail) -> None:
        await cluster.cut([])

    async def heal(self, cluster: FaultyCluster) -> None:
        await cluster.cut([])


def pairs_of(form: str, order: Sequence[str]) -> set[Pair]:
    """The directed pairs that a form cuts. The order of the nodes determines their roles."""
    first = order[0]
    others = order[1:]
    half = len(order) // 2
    match form:
        case "isolate":
            return both_ways([first], others)
        case "deaf":
            return {(other, first) for other in others}
        case "mute":
            return {(first, other) for other in others}
        case "one-way":
            return {(first, others[0])}
        case "halves":
            return both_ways(order[:half], order[half:])
        case "bridge":
            return both_ways(order[1 : half + 1], order[half + 1 :])
        case "ring":
            return _ring(order)
        case _:
            raise ValueError(f"unknown partition {form!r}")


def both_ways(some: Collection[str], others: Collection[str]) -> set[Pair]:
    return {pair for a in some for b in others for pair in ((a, b), (b, a))}


def _ring(order: Sequence[str]) -> set[Pair]:
    """Every node keeps the links to its nearest neighbors on a ring, just enough for a majority with itself."""
    size = len(order)
    reach = (size // 2 + 1) // 2  # on each side
    cut: set[Pair] = set()
    for i, a in enumerate(order):
        for j, b in enumerate(order):
            distance = min((i - j) % size, (j - i) % size)
            if distance > reach:
                cut.add((a, b))
    if size == 3:  # all three are neighbors, so cut one link
        cut = both_ways([order[0]], [order[2]])
    return cut


class Packet:
    """Delay, drop, duplicate and reorder packets between all nodes."""

    name = "packet"

    def why_not(self, cluster: FaultyCluster) -> str:
        return cluster.unavailable.get("packet", "")

    def plan(self, rng: random.Random, nodes: Sequence[str]) -> Detail:
        detail = {
            "delay_ms": rng.choice((0, 0, 5, 30, 120)),
            "jitter_ms": rng.choice((0, 5, 30, 120)),
            "loss": rng.choice((0.0, 0.01, 0.05, 0.2)),
            "duplicate": rng.choice((0.0, 0.02, 0.2)),
            "reorder": rng.choice((0.0, 0.02, 0.2)),
        }
        return detail if any(detail.values()) else {**detail, "loss": 0.1}

    async def start(self, cluster: FaultyCluster, detail: Detail) -> Done:
        can_all = cluster.hosts.kind == "namespaces"
        kept = {name: value for name, value in detail.items() if can_all or name in KEPT_ON_LOOPBACK}
        if not any(kept.values()):
            raise NotNow("on loopback packets can only be delayed, and this fault has no delay")
        await cluster.shape(Shape(**kept))
        return Done(list(cluster.node_ids), kept)

    async def stop(self, cluster: FaultyCluster, detail: Detail) -> None:
        await self.heal(cluster)

    async def heal(self, cluster: FaultyCluster) -> None:
        await cluster.shape(Shape())
