"""How faults and disputes start, persist and end. The judges exchange real notices, without a network or a clock."""

from dataclasses import replace
from ipaddress import ip_address
from itertools import product

import pytest

from raftstore.wireguard.probe.blame import Survey
from raftstore.wireguard.probe.judging import REMEMBER_S, SETTLE_S, Judge
from raftstore.wireguard.probe.notice import NAME_LENGTH, Notice, ProbeCheck, Result, read_notice

PLACE = ip_address("10.0.0.1")


class Gateways:
    """Each has a judge, and a letter for its name."""

    def __init__(self, nodes):
        self.judges = {}
        self.holder = "a"
        self.faulty = ""  # gateways at which a check other than the probes fails
        self.now_s = 0
        for node in nodes:
            self.restart(node)

    def restart(self, node):
        self.judges[node] = Judge(node, asked=[ProbeCheck.RETURN_PATH])

    def see(self, for_s=0, **found):
        """Return each gateway's faults and disputes after these results have held for this long.

        Each keyword is a live prober. "b++?!" names its target, and has a letter for each check. In addition to the
        letters of a notice there is "c", for a check that fails although its control arrives.
        """
        for step in range(int(for_s) + 1):
            self.now_s += bool(step)
            notices = {node: read_notice(self._notice(node, text).encode()) for node, text in found.items()}
            survey = Survey.of(notices, {node: node * NAME_LENGTH for node in found})
            for node, judge in self.judges.items():
                judge.judge(survey if node in found else Survey({}), self.now_s)
        faults = {node: [probe.check.step for probe in judge.faults] for node, judge in self.judges.items()}
        disputing = "".join(node for node, judge in self.judges.items() if judge.disputes)
        return {node: " ".join(steps) for node, steps in faults.items() if steps}, disputing

    def _notice(self, node, text):
        notice = Notice(PLACE, is_holder=node == self.holder, faults=self.judges[node].settled_faults)
        for word in text.split():
            letters = dict(zip(ProbeCheck, word[1:], strict=False))
            name = word[0] * NAME_LENGTH
            notice.results[name] = {check: Result(letter.replace("c", "!")) for check, letter in letters.items()}
            notice.controlled[name] = {check for check, letter in letters.items() if letter == "c"}
        return replace(notice, has_other_fault=node in self.faulty)

    def steps(self, node):
        return {step: found for step, found in self.judges[node].steps().items() if found not in ("passes", "unknown")}


CALM = ({}, "")
DISPUTE = ({}, "ab")
A_FORWARDS_NOTHING = ({"a": "forwarding"}, "")


@pytest.fixture
def two():
    return Gateways("ab")


@pytest.fixture
def three():
    return Gateways("abc")


def test_an_unprobed_gateway_is_unknown(two):
    assert two.see(a="b++?+", b="") == CALM
    assert two.judges["a"].steps() == {"handshake": "unknown", "tunnel": "unknown", "forwarding": "unknown"}


def test_a_failure_with_a_control_is_a_fault_immediately(two):
    assert two.see(a="b++?+", b="a++?c") == A_FORWARDS_NOTHING
    assert two.steps("a") == {"forwarding": "fails"} and two.judges["a"].faults[0].prober == "b"
    assert two.see(a="b++?+", b="a++?+") == CALM


def test_a_failure_without_a_control_is_a_dispute_at_both(two):
    assert two.see(2 * REMEMBER_S, a="b++?+", b="a++?!") == DISPUTE
    assert two.steps("a") == {"forwarding": "disputed"} and two.steps("b") == {}
    assert two.see(a="b++?+", b="a++?+") == CALM


def test_gateways_that_are_cut_off_from_each_other_do_not_doubt_their_forwarding(two):
    two.see(a="b++?+", b="a++?+")
    assert two.see(SETTLE_S, a="b!??!", b="a!??!") == DISPUTE
    assert not two.judges["b"].is_forwarding_disputed
    assert two.see(SETTLE_S, b="")[1] == "ab"  # The holder pauses.
    assert not two.judges["b"].is_forwarding_disputed


def test_missed_handshakes_of_a_paused_gateway_do_not_hide_a_dispute_about_forwarding(two):
    two.see(a="b++?+", b="a++?+")
    assert two.see(SETTLE_S, a="b++?!", b="a++?!") == DISPUTE
    assert two.judges["b"].is_forwarding_disputed
    two.see(SETTLE_S, a="b++?!", b="a!??!")
    assert two.judges["b"].is_forwarding_disputed


def test_a_step_that_no_gateway_passes_may_be_intended(two):
    assert two.see(SETTLE_S, a="b++?-", b="a++?-") == CALM and two.steps("a") == {"forwarding": "closed"}


def test_it_is_not_intended_if_it_has_worked(two):
    two.see(a="b++?+", b="")
    assert two.see(a="b++?-", b="a++?-") == DISPUTE


def test_a_step_counts_as_closed_once_all_have_restarted(two):
    assert two.see(SETTLE_S, a="b!", b="a!") == DISPUTE
    two.restart("a")
    assert two.see(SETTLE_S, a="b-", b="a!") == DISPUTE
    two.restart("b")
    assert two.see(a="b-", b="a-") == CALM and two.steps("a") == {"handshake": "closed"}


def test_a_step_that_the_operator_has_asked_for_is_never_closed(two):
    assert two.see(a="b++?+", b="a++?+?+-") == ({"a": "return_path"}, "")


def test_each_ip_version_is_compared_separately(two):
    assert two.see(a="b++++-", b="a++++-") == CALM
    assert two.see(a="b+++++", b="a++++c") == A_FORWARDS_NOTHING


def test_a_control_from_another_attempt_counts_only_if_it_lasts(two):
    assert two.see(SETTLE_S - 1, a="b++?+", b="a!????!") == DISPUTE
    assert two.see(2, a="b++?+", b="a!????!") == ({"a": "handshake"}, "")


def test_a_broken_link_blames_no_gateway_when_it_starts_or_ends(two):
    assert two.see(2, a="b++?+", b="a!") == DISPUTE
    assert two.see(60, a="b!", b="a!") == DISPUTE
    assert two.see(SETTLE_S - 1, a="b++?+", b="a!") == DISPUTE
    assert two.see(a="b++?+", b="a++?+") == CALM


def test_a_rule_at_both_gateways_blames_neither_when_it_starts_or_ends(two):
    assert two.see(2, a="b++?~", b="a++?c") == DISPUTE
    assert two.see(60, a="b++?c", b="a++?c") == DISPUTE
    assert two.see(SETTLE_S - 1, a="b++?+", b="a++?c") == DISPUTE
    assert two.see(2, a="b++?+", b="a++?c") == A_FORWARDS_NOTHING


def test_a_new_fault_is_withdrawn_if_the_prober_turns_out_to_have_one(two):
    assert two.see(2, a="b++?+", b="a++?c") == A_FORWARDS_NOTHING
    two.faulty = "b"
    assert two.see(60, a="b++?+", b="a++?c") == DISPUTE


def test_an_old_fault_stays_if_the_prober_gets_one(two):
    two.see(SETTLE_S, a="b++?+", b="a++?c")
    two.faulty = "b"
    assert two.see(2 * REMEMBER_S, a="b++?+", b="a++?c") == A_FORWARDS_NOTHING


def test_a_gateway_with_an_old_fault_accuses_no_other(two):
    two.see(SETTLE_S, a="b++?+", b="a++?c")
    assert two.see(60, a="b++?c", b="a++?c") == ({"a": "forwarding"}, "ab")


def test_two_probers_that_pass_each_other_blame_the_third(three):
    assert three.see(SETTLE_S + 1, a="b! c!", b="a! c++?+", c="a! b++?+") == ({"a": "handshake"}, "")


def test_one_prober_that_gets_through_leaves_a_dispute_between_the_others(three):
    assert three.see(60, a="b! c++?+", b="a! c++?+", c="a++?+ b++?+") == DISPUTE


@pytest.mark.parametrize(("failure", "expected"), [("a++?c", A_FORWARDS_NOTHING), ("a++?!", DISPUTE)])
@pytest.mark.parametrize("gap", [{"a": ""}, {"b": ""}, {}, {"a": "b++?+", "b": "a++"}])
def test_a_failed_step_survives_a_gap_in_the_results_but_not_forever(two, failure, expected, gap):
    assert two.see(a="b++?+", b=failure) == expected
    assert two.see(REMEMBER_S - 1, **gap) == expected
    assert two.see(1, **gap) == CALM


def test_a_fault_survives_a_prober_restart_and_a_broken_link(two):
    two.see(a="b++?+", b="a++?c")
    two.restart("b")
    assert two.see(SETTLE_S, a="", b="a++") == A_FORWARDS_NOTHING
    assert two.see(60, a="b!", b="a!") == ({"a": "forwarding"}, "ab")


def test_a_gateway_that_has_died_leaves_no_dispute(two):
    assert two.see(2, a="b!", b="a++?+") == DISPUTE
    assert two.see(a="") == CALM
    two.see(SETTLE_S, a="b!", b="a!")
    assert two.see(60, a="") == DISPUTE


def test_a_previous_holder_keeps_its_fault_so_that_the_virtual_ip_stays_away(two):
    assert two.see(SETTLE_S + 1, a="b++?+", b="a++?+?!") == ({"a": "virtual_ip"}, "")
    two.holder = "b"
    assert two.see(REMEMBER_S - 1, a="b++?+?+", b="a++?+") == ({"a": "virtual_ip"}, "")
    assert two.see(1, a="b++?+?+", b="a++?+") == CALM and "virtual_ip" not in two.judges["a"].steps()


def test_a_cause_that_two_holders_share_ends_for_both(two):
    two.see(SETTLE_S, a="b++?+", b="a++?+?+-")
    two.holder = "b"
    assert two.see(2 * REMEMBER_S, a="b++?+?+-", b="a++?+") == ({"a": "return_path"}, "ab")
    assert two.see(a="b++?+?++", b="a++?+") == CALM


def test_no_steady_results_make_the_verdicts_flap():
    """Every state is followed by every other. The verdicts must settle, and no failure may go unreported."""
    words = ["", "!", "++?+", "++?!", "++?c"]
    states = [{"a": "b" + of_b, "b": "a" + of_a} for of_a, of_b in product(words, repeat=2)]
    for before, after in product(states, repeat=2):
        two = Gateways("ab")
        two.see(SETTLE_S, **before)
        faults, disputing = two.see(SETTLE_S + 2, **after)
        assert [two.see(1, **after) for _ in range(2)] == [(faults, disputing)] * 2, (before, after)
        for target, *letters in after.values():
            assert not {"!", "c"} & set(letters) or target in faults or disputing == "ab", (before, after)
