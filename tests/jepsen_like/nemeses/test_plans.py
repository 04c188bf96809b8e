"""Tests of fault plans, which depend only on the seed and keep faults of one family apart."""

import itertools
import json
import random

import pytest

from jepsen_like.checkers.availability import sides_of
from jepsen_like.nemeses.machines import RATE_PPM_MAX, Clock
from jepsen_like.nemeses.network import FORMS, pairs_of
from jepsen_like.nemeses.schedule import CALM_AT_END_S, NEMESES, parse_names, plan

NODES = ["n1", "n2", "n3", "n4", "n5"]


def test_one_seed_gives_one_plan() -> None:
    """The same seed gives the same faults with the same details, and another seed gives others."""
    first, again, other = (plan(list(NEMESES), NODES, seed, 60) for seed in (7, 7, 8))
    assert first == again
    assert first != other


def test_a_plan_is_plain_data() -> None:
    """A plan can be written to a file and read back."""
    lanes = [[fault._asdict() for fault in lane] for lane in plan(list(NEMESES), NODES, 3, 120)]
    assert json.loads(json.dumps(lanes)) == lanes


@pytest.mark.parametrize("seed", range(20))
def test_a_family_is_never_in_both_lanes_at_once(seed: int) -> None:
    """Faults of one family do not overlap, because the end of one would end the other, too."""
    first, second = plan(list(NEMESES), NODES, seed, 300)
    for a in first:
        for b in second:
            assert a.name != b.name or a.until_s <= b.at_s or b.until_s <= a.at_s, (a, b)


@pytest.mark.parametrize("seed", range(10))
def test_faults_end_before_the_run_does(seed: int) -> None:
    """There are no faults in the last seconds of a run, and each lane has one fault at a time."""
    for lane in plan(["kill", "pause", "partition"], NODES, seed, 30):
        assert lane
        assert all(fault.until_s <= 30 - CALM_AT_END_S for fault in lane)
        assert all(a.until_s < b.at_s for a, b in itertools.pairwise(lane))


@pytest.mark.parametrize("seed", range(20))
def test_each_family_occurs_before_any_repeats(seed: int) -> None:
    """That way a short run tries every requested family."""
    names = ["partition", "kill", "pause"]
    lanes = plan(names, NODES, seed, 25)
    assert {fault.name for lane in lanes for fault in lane} == set(names)
    first = [fault.name for fault in lanes[0][:3]]
    assert len(set(first)) == len(first)


@pytest.mark.parametrize(
    ("form", "sides"),
    [
        ("isolate", "n1 | n2 n3 n4 n5"),
        ("deaf", "n2 n3 n4 n5 cannot reach n1"),
        ("mute", "n1 cannot reach n2 n3 n4 n5"),
        ("one-way", "n1 cannot reach n2"),
        ("halves", "n1 n2 | n3 n4 n5"),
        ("bridge", "n2 n3 | n4 n5"),
        ("ring", "n1 | n3 n4; n2 | n4 n5; n3 | n5"),
    ],
)
def test_a_partition_is_described_by_its_sides(form: str, sides: str) -> None:
    assert sides_of({"pairs": pairs_of(form, NODES)}) == sides


def test_one_family_makes_one_lane() -> None:
    """A single family has no other to overlap with."""
    assert len(plan(["kill"], NODES, 1, 60)) == 1
    assert plan([], NODES, 1, 60) == []


def test_names_are_parsed() -> None:
    """The names may be families, "all" or "none". The error for an unknown name lists the known ones."""
    assert parse_names("kill, pause,kill") == ["kill", "pause"]
    assert [*parse_names("all"), "restore"] == parse_names("all,restore") == list(NEMESES)
    assert parse_names("none") == []
    with pytest.raises(ValueError, match=r"unknown nemesis 'kil'; choose from partition, kill"):
        parse_names("kil")


@pytest.mark.parametrize("size", [3, 5, 7])
@pytest.mark.parametrize("form", FORMS)
def test_a_partition_cuts_what_its_name_says(form: str, size: int) -> None:
    """In each form, exactly the right nodes stay connected."""
    nodes = [f"n{i}" for i in range(size)]
    cut = pairs_of(form, nodes)
    reached = {a: {b for b in nodes if (a, b) not in cut and (b, a) not in cut} for a in nodes}
    majority = size // 2 + 1
    assert cut and all(a != b for a, b in cut)
    match form:
        case "isolate":
            assert reached["n0"] == {"n0"} and len(reached["n1"]) == size - 1
        case "deaf":
            assert all((other, "n0") in cut and ("n0", other) not in cut for other in nodes[1:])
        case "mute":
            assert all(("n0", other) in cut and (other, "n0") not in cut for other in nodes[1:])
        case "one-way":
            assert cut == {("n0", "n1")}
        case "halves":
            assert len(reached["n0"]) == size // 2 and len(reached[nodes[-1]]) == majority
        case "bridge":
            assert reached["n0"] == set(nodes) and all(len(reached[n]) < size for n in nodes[1:])
        case "ring":
            assert all(len(reached[n]) >= majority for n in nodes if size > 3)
            assert any(len(reached[n]) < size for n in nodes)


def test_a_ring_gives_every_node_a_majority_of_its_own() -> None:
    """In a ring of five, every node hears three, itself included, and no two hear the same three."""
    cut = pairs_of("ring", NODES)
    seen = [frozenset(b for b in NODES if (a, b) not in cut) for a in NODES]
    assert {len(view) for view in seen} == {3}
    assert len(set(seen)) == 5


def test_clocks_stay_within_the_bound() -> None:
    """The rates of any two nodes differ by no more than the configuration allows."""
    rng = random.Random(1)
    for _ in range(200):
        rates = Clock().plan(rng, NODES)["rate_ppm"].values()
        assert max(rates) - min(rates) <= 2 * RATE_PPM_MAX < 10_000
