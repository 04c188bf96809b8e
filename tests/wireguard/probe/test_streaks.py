"""How single attempts become results."""

from raftstore.wireguard.probe.attempt import REPEAT_AFTER_S, REPEATS
from raftstore.wireguard.probe.notice import ProbeCheck, Result
from raftstore.wireguard.probe.prober import JITTER_S, PROBE_EVERY_S
from raftstore.wireguard.probe.streaks import FORWARDING_MISSES, MISSES, AttemptOutcome, Streaks

HANDSHAKE, FORWARDING = ProbeCheck.HANDSHAKE, ProbeCheck.FORWARDING_4
PASSED = AttemptOutcome({HANDSHAKE, FORWARDING})
BOTH_LOST = AttemptOutcome({HANDSHAKE})
ONLY_CONTROL = AttemptOutcome({HANDSHAKE}, {FORWARDING})
NO_HANDSHAKE = AttemptOutcome(())


def after(*outcomes):
    streaks = Streaks(HANDSHAKE)
    for outcome in outcomes:
        streaks.note([FORWARDING], outcome)
    return streaks


def test_a_check_fails_after_several_misses_and_passes_immediately():
    for misses in range(1, FORWARDING_MISSES):
        streaks = after(PASSED, *[BOTH_LOST] * misses)
        assert streaks.is_unsure and streaks.results(())[FORWARDING] is Result.WAVERS
    streaks.note([FORWARDING], BOTH_LOST)
    assert not streaks.is_unsure and streaks.results(()) == {HANDSHAKE: Result.PASSES, FORWARDING: Result.FAILS}
    assert streaks.results([FORWARDING])[FORWARDING] is Result.REGRESSES
    streaks.note([FORWARDING], PASSED)
    assert set(streaks.results(()).values()) == {Result.PASSES}


def test_without_a_handshake_the_other_steps_are_unknown():
    assert set(after(PASSED, *[NO_HANDSHAKE] * (MISSES - 1)).results(()).values()) == {Result.WAVERS}
    streaks = after(*[ONLY_CONTROL] * FORWARDING_MISSES, *[NO_HANDSHAKE] * MISSES)
    assert streaks.results(()) == {HANDSHAKE: Result.FAILS} and not streaks.is_unsure and not streaks.controlled


def test_one_control_that_arrives_or_gets_lost_changes_nothing():
    streaks = after(*[BOTH_LOST] * FORWARDING_MISSES, ONLY_CONTROL)
    assert not streaks.controlled and streaks.is_unsure
    controlled = [ONLY_CONTROL] * FORWARDING_MISSES
    assert after(*controlled).controlled == after(*controlled, BOTH_LOST).controlled == {FORWARDING}
    assert not after(*controlled, *[BOTH_LOST] * FORWARDING_MISSES).controlled
    assert not after(*controlled, PASSED).controlled


def test_forwarding_fails_within_eight_seconds():
    attempt_s = JITTER_S + (REPEATS + 1) * REPEAT_AFTER_S
    assert round(PROBE_EVERY_S - JITTER_S + FORWARDING_MISSES * attempt_s, 3) <= 8
