"""The rules by which results become a verdict, without a network."""

import random
from ipaddress import ip_address

import pytest

from raftstore.wireguard.probe.judging import MISSES, Judge, Streaks
from raftstore.wireguard.probe.notice import Check, Notice, Result, read_notice

HANDSHAKE, FORWARDING, VIRTUAL_IP = Check.HANDSHAKE, Check.FORWARDING_4, Check.VIRTUAL_IP
PLACE = ip_address("10.0.0.1")


def judge(of, holder="", *, is_heard=False, is_unsure=False, **found):
    """Each keyword is a prober, with what it has found: "b++?-" names a gateway, and has a letter for each check."""
    notices = {}
    for prober, text in found.items():
        results = " ".join(word[0] * 6 + word[1:] for word in text.split())
        notices[prober] = read_notice(f"{PLACE};;;{'holder' if prober == holder else ''};{results}")
    of.judge(notices, {name: name * 6 for name in found}, is_heard=is_heard, is_unsure=is_unsure)
    return {step: result for step, result in of.steps().items() if result not in ("passes", "unknown")}


@pytest.fixture
def a():
    return Judge("a", asked=[Check.RETURN_PATH])


def test_a_gateway_that_nobody_probes_is_unknown(a):
    assert judge(a, a="b++?+", b="") == {} and not a.failures
    assert a.steps() == {"handshake": "unknown", "tunnel": "unknown", "forwarding": "unknown"}


def test_a_step_that_only_others_pass_fails(a):
    assert judge(a, a="b++?+", b="a++?-") == {"forwarding": "fails"}
    assert a.failures[FORWARDING].prober == "b"
    assert judge(a, a="b++?+", b="a++?+") == {} and not a.failures


def test_a_step_that_nobody_passes_may_be_meant(a):
    assert judge(a, a="b++?-", b="a++?-") == {"forwarding": "closed"} and not a.failures


def test_it_is_not_meant_if_it_has_worked(a):
    judge(a, a="b++?+", b="")
    assert judge(a, a="b++?-", b="a++?-") == {"forwarding": "fails"}


def test_a_restart_does_not_hide_what_the_prober_remembers(a):
    assert judge(a, a="b-", b="a!") == {"handshake": "fails"}
    assert judge(a, a="b-", b="a-") == {"handshake": "closed"}, "When all have restarted, it may be meant."


def test_a_step_that_the_operator_has_asked_for_fails_everywhere(a):
    assert judge(a, "a", a="b++?+", b="a++?+?+-") == {"return_path": "fails"}


def test_each_ip_version_is_compared_by_itself(a):
    assert judge(a, a="b++++-", b="a++++-") == {"forwarding": "closed"}
    assert judge(a, a="b+++++", b="a++++-") == {"forwarding": "fails"}


def test_one_prober_that_gets_through_is_enough(a):
    assert judge(a, a="b- c++?+", b="a- c-", c="a++?+ b-") == {}


def test_a_prober_whose_port_is_closed_cannot_judge_forwarding(a):
    assert judge(a, a="b!", b="a++?!") == {}


def test_clients_decide_between_two_gateways_that_do_not_reach_each_other(a):
    assert judge(a, "a", a="b!", b="a!????!", is_heard=True) == {}
    assert judge(a, "a", a="b!", b="a!????!") == {"handshake": "fails", "virtual_ip": "fails"}
    assert a.failures[HANDSHAKE].is_mutual


def test_no_new_failure_counts_while_the_own_probes_are_unsure(a):
    assert judge(a, a="b~~?~", b="a++?!", is_unsure=True) == {}
    assert judge(a, a="b++?+", b="a++?!") == {"forwarding": "fails"}
    assert judge(a, a="b~~?~", b="a++?!", is_unsure=True) == {"forwarding": "fails"}


def test_the_virtual_ip_does_not_come_back_to_a_holder_that_has_failed(a):
    assert judge(a, "a", a="b++?+", b="a++?+?!") == {"virtual_ip": "fails"}
    assert judge(a, "b", a="b++?+", b="a++?+") == {"virtual_ip": "fails"}
    assert judge(a, "b", a="b++?+?!", b="a++?+") == {"virtual_ip": "fails"}
    assert judge(a, "b", a="b++?+?+", b="a++?+") == {} and "virtual_ip" not in a.steps()


def test_a_check_fails_after_several_misses_and_passes_at_once():
    streaks = Streaks()
    streaks.note(HANDSHAKE, [FORWARDING], {HANDSHAKE, FORWARDING})
    for _ in range(MISSES - 1):
        streaks.note(HANDSHAKE, [FORWARDING], {HANDSHAKE})
        assert streaks.is_unsure and streaks.results(())[FORWARDING] is Result.WAVERS
    streaks.note(HANDSHAKE, [FORWARDING], {HANDSHAKE})
    assert not streaks.is_unsure and streaks.results(()) == {HANDSHAKE: Result.PASSES, FORWARDING: Result.FAILS}
    assert streaks.results([FORWARDING])[FORWARDING] is Result.REGRESSES
    streaks.note(HANDSHAKE, [FORWARDING], {HANDSHAKE, FORWARDING})
    assert set(streaks.results(()).values()) == {Result.PASSES}


def test_without_a_handshake_the_other_steps_are_unknown():
    streaks = Streaks()
    streaks.note(HANDSHAKE, [FORWARDING], {HANDSHAKE})
    for _ in range(MISSES):
        streaks.note(HANDSHAKE, [FORWARDING], set())
    assert streaks.results(()) == {HANDSHAKE: Result.FAILS} and not streaks.is_unsure


def test_a_notice_is_read_as_it_was_written():
    both = (PLACE, ip_address("fd00::1"))
    notice = Notice(PLACE, both, both, True, {"0a1b2c": {HANDSHAKE: Result.PASSES, VIRTUAL_IP: Result.REGRESSES}})
    assert read_notice(notice.encode()) == notice
    assert read_notice(notice.encode() + "+-;a later field") == notice
    assert read_notice("") is None


def test_no_damaged_notice_raises():
    chance = random.Random(1)
    text = Notice(PLACE, (PLACE,), (PLACE,), True, {"0a1b2c": {HANDSHAKE: Result.PASSES}}).encode()
    found = []
    for _ in range(500):
        place = chance.randrange(len(text))
        found.append(read_notice(text[:place] + chance.choice(" ;:%.+-?!~x\0ü") + text[place + chance.randrange(3) :]))
    assert {type(notice) for notice in found} == {Notice, type(None)}
