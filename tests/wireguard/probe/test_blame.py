"""Which gateway is blamed for a failed probe, for all results and faults among two and three gateways."""

from itertools import combinations, permutations, product

import pytest

from raftstore.wireguard.probe.blame import Blame, Probe, Survey, blames, failed_probes
from raftstore.wireguard.probe.notice import ProbeCheck, Result

HANDSHAKE, TUNNEL, FORWARDING, VIRTUAL_IP = (
    ProbeCheck.HANDSHAKE,
    ProbeCheck.TUNNEL_4,
    ProbeCheck.FORWARDING_4,
    ProbeCheck.VIRTUAL_IP,
)
HOLDER = "a"

# What can be wrong at one gateway. `port` is a filter in front of its WireGuard port on `outer`. With `replies-only` it
# cannot start a flow of its own.
OF_GATEWAY = ("port", "ping", "forward", "virtual-ip", "outer", "inner-in", "inner-out", "replies-only")
OF_LINK = ("outer-link", "inner-link")


def measure(nodes, faults):
    """Return the survey of a network in which each fault is a pair of a kind and a gateway, or of a kind and a link."""
    results, controlled = {}, set()
    for prober, target in permutations(nodes, 2):
        here, there, link = ({kind for kind, at in faults if at == x} for x in (prober, target, {prober, target}))
        has_path = not (here & {"outer", "replies-only"} or there & {"outer", "port"} or "outer-link" in link)
        has_control = not ("inner-in" in here or there & {"inner-out", "replies-only"} or "inner-link" in link)
        passes = {HANDSHAKE: has_path}
        if target == HOLDER:
            passes[VIRTUAL_IP] = has_path and "virtual-ip" not in there
        if has_path:
            passes |= {TUNNEL: "ping" not in there, FORWARDING: has_control and "forward" not in there}
            if has_control and not passes[FORWARDING]:
                controlled.add(Probe(prober, target, FORWARDING))
        results |= {Probe(prober, target, c): Result.PASSES if ok else Result.REGRESSES for c, ok in passes.items()}
    return Survey(results, controlled, holders={HOLDER})


def all_faults(nodes):
    return [*product(OF_GATEWAY, nodes), *product(OF_LINK, map(set, combinations(nodes, 2)))]


def blamed(survey):
    return {probe.target for probe, blame in blames(survey, failed_probes(survey, ())).items() if blame}


@pytest.mark.parametrize("nodes", ["ab", "abc"])
def test_no_combination_of_up_to_three_faults_blames_a_gateway_that_has_none(nodes):
    for count in range(4):
        for faults in combinations(all_faults(nodes), count):
            # A gateway whose links to all others are broken is indistinguishable from one whose interface is.
            links = [at for kind, at in faults if kind in OF_LINK]
            cut_off = {node for node in nodes if sum(node in link for link in links) >= 2}
            broken = {at for kind, at in faults if kind in OF_GATEWAY}
            assert blamed(measure(nodes, faults)) <= broken | cut_off, faults


@pytest.mark.parametrize(
    ("kind", "is_found_by_one", "is_found_by_two"),
    [
        ("port", True, True),
        ("ping", True, True),
        ("forward", True, True),
        ("virtual-ip", True, True),
        ("outer", False, True),
        ("inner-out", False, True),
        ("replies-only", False, True),
        ("inner-in", False, False),
    ],
)
def test_which_single_faults_are_found(kind, is_found_by_one, is_found_by_two):
    for nodes, is_found in (("ab", is_found_by_one), ("abc", is_found_by_two)):
        survey = measure(nodes, [(kind, HOLDER)])
        assert failed_probes(survey, ())
        assert blamed(survey) == ({HOLDER} if is_found else set())


def all_surveys(nodes, states):
    """Yield each assignment of states to the probes, whether or not a network could cause it."""
    probes = [Probe(*pair, check) for pair in permutations(nodes, 2) for check in states]
    for letters in product(*(states[probe.check] for probe in probes)):
        known = {probe: letter for probe, letter in zip(probes, letters, strict=True) if letter != "?"}
        results = {probe: Result.REGRESSES if letter == "c" else Result(letter) for probe, letter in known.items()}
        for faulty in ((), nodes[:1]):
            yield Survey(results, {probe for probe, letter in known.items() if letter == "c"}, faulty)


@pytest.mark.parametrize(
    ("nodes", "states"),
    [
        ("ab", {HANDSHAKE: "?+~!", TUNNEL: "?+!", FORWARDING: "?+~!c"}),  # "c" fails although its control arrives.
        ("abc", {HANDSHAKE: "?+!"}),
        ("abc", {FORWARDING: "?+!c"}),
    ],
)
def test_the_rules_hold_for_all_results(nodes, states):
    seen = set()
    for survey in all_surveys(nodes, states):
        found = blames(survey, failed_probes(survey, ()))
        assert found.keys() == {probe for probe, result in survey.results.items() if result.has_failed}
        seen.update(found.values())
        accusing = [probe for probe, blame in found.items() if blame]
        for probe in accusing:
            assert not survey.passes(probe.target, probe.check)
            assert probe.prober not in {*survey.faulty, *(other.target for other in accusing)}
            is_seconded = sum(other[1:] == probe[1:] for other in accusing) == 2
            has_control = {
                HANDSHAKE: survey.has_passed(Probe(probe.target, probe.prober, HANDSHAKE)),
                TUNNEL: True,
                FORWARDING: probe in survey.controlled,
            }
            assert has_control[probe.check] or is_seconded
    assert {Blame.DISPUTED, Blame.LIKELY} <= seen
