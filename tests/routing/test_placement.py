"""The preferred node of a session: every caller computes the same one, and weights decide how many a node gets."""

import json
import random
from collections import Counter
from decimal import Decimal, localcontext
from pathlib import Path
from typing import Any

import pytest

from raftstore.config import WEIGHT_MAX
from raftstore.routing import FORMULA, LOG_TABLE, Placement, cost, mint

VECTORS: dict[str, Any] = json.loads((Path(__file__).parent / "vectors.json").read_text())
DOCS = Path(__file__).parents[2] / "docs/reference/formats.md"
KEYS = [f"session-{i}" for i in range(100_000)]


def equal(count: int) -> Placement:
    return Placement({f"vpn-{i}": 1 for i in range(1, count + 1)})


def changed(old: Placement, new: Placement, keys: list[str]) -> list[tuple[str | None, str | None]]:
    """The preferred node before and after, for each key for which it differs."""
    both = ((old.preferred_node(key), new.preferred_node(key)) for key in keys)
    return [(before, after) for before, after in both if before != after]


# ---- vectors


def test_vectors() -> None:
    """Implementations in other languages are checked against this file. It has the intermediate steps too."""
    assert VECTORS["formula"] == FORMULA
    assert {k: LOG_TABLE[int(k)] for k in VECTORS["log_table"]} == VECTORS["log_table"]
    assert {h: cost(int(h, 16)) for h in VECTORS["cost"]} == VECTORS["cost"]
    for vector in VECTORS["minted"]:
        assert mint(vector["node"], lambda n, v=vector: bytes.fromhex(v["nonce"])[:n]) == vector["session"]  # type: ignore[misc]  # bound default
    for vector in VECTORS["placements"]:
        placement = Placement(vector["weights"])
        assert {key: placement.preferred_node(key) for key in vector["nodes"]} == vector["nodes"]


def test_the_documentation_offers_the_same_vectors() -> None:
    """The site copies the file that the page names."""
    offered = DOCS.read_text().partition("{download}`these vectors <")[2].partition(">`")[0]
    assert json.loads((DOCS.parent / offered).read_text()) == VECTORS


# ---- the formula


def test_the_log_table_is_the_floor_of_true_logarithms() -> None:
    """Other languages may compute the table in any exact way, because it holds rounded-down logarithms."""
    with localcontext() as context:
        context.prec = 60
        for k, entry in enumerate(LOG_TABLE):
            true = (Decimal(256 + k) / 256).ln() / Decimal(2).ln() * 2**32
            assert entry == int(true + Decimal("1e-40")), k
    assert len(LOG_TABLE) == 257


def test_a_larger_hash_never_costs_more() -> None:
    """With equal weights the code compares only hashes. That needs costs that fall with the hash and are never 0."""
    rng = random.Random(1)
    edges = [0, 2**64 - 1, *((1 << bit) + d for bit in range(2, 64) for d in (-1, 0, 1))]
    hashes = sorted({*edges, *(rng.getrandbits(64) for _ in range(5_000))})
    costs = [cost(h) for h in hashes]
    assert costs == sorted(costs, reverse=True)
    assert costs[-1] == 1
    assert costs[0] * WEIGHT_MAX < 2**63, "products fit into 64 bits everywhere"


# ---- balance


@pytest.mark.slow
@pytest.mark.parametrize("weights", [{"a": 1, "b": 1, "c": 1}, {"a": 1, "b": 2, "c": 3, "d": 4}])
def test_shares_follow_weights(weights: dict[str, int]) -> None:
    """Each node's share of 100,000 keys is accurate to within 5 %."""
    shares = Counter(map(Placement(weights).preferred_node, KEYS))
    for node, weight in weights.items():
        assert abs(shares[node] / len(KEYS) / (weight / sum(weights.values())) - 1) < 0.05, shares


@pytest.mark.slow
def test_a_changed_weight_moves_keys_only_to_or_from_that_node() -> None:
    """If one node's weight changes, no key moves between two other nodes."""
    rng = random.Random(10)
    for _ in range(40):
        weights = {f"vpn-{i}": rng.choice([1, 2, 5, 100, 1000, rng.randint(1, 1000)]) for i in range(rng.randint(2, 8))}
        node = rng.choice(list(weights))
        weight = rng.choice([w for w in (0, 1, weights[node] + 1, 500, 1000) if w <= WEIGHT_MAX])
        changes = changed(Placement(weights), Placement(weights | {node: weight}), KEYS[:1_000])
        assert {after if weight > weights[node] else before for before, after in changes} <= {node}


# ---- minted ids


def test_a_minted_id_names_its_node_whatever_the_weights() -> None:
    """A node that takes no new sessions still has its old ones."""
    rng = random.Random(2)
    for weights in ({"vpn-1": 1, "vpn-2": 1}, {"vpn-1": 1, "vpn-2": 0, "vpn-3": 5}):
        placement = Placement(weights)
        session = mint("vpn-2", rng.randbytes)
        assert (placement.named_node(session), placement.preferred_node(session)) == ("vpn-2", "vpn-2")


def test_an_id_that_names_no_node_is_placed_like_any_other_key() -> None:
    """This holds for an id of an unknown node, and for one that only looks minted."""
    rng = random.Random(3)
    placement = equal(5)
    for keys in (
        [mint("vpn-9", rng.randbytes) for _ in range(100)],
        [f"{mint('vpn-2', rng.randbytes)[:-1]}Z" for _ in range(100)],
    ):
        assert {placement.named_node(key) for key in keys} == {None}
        assert len({placement.preferred_node(key) for key in keys}) == 5


def test_no_node_is_preferred_if_none_takes_sessions() -> None:
    """The preferred node is None."""
    assert Placement({"a": 0, "b": 0}).preferred_node("alice") is None
