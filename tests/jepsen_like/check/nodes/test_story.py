"""What fails a node that is not a gateway, and what a probe must not do."""

import pytest

from jepsen_like.check.nodes import probe, story
from jepsen_like.check.nodes.probe import Probe
from jepsen_like.check.nodes.story import Broken, Pong, Read, Story
from jepsen_like.check.user_code import CouldNotCheck
from raftstore import Session, SessionState
from tests.jepsen_like.check.nodes.node_checks import check

LEASE_MS = 1_000
ENDED = SessionState.TERMINATED
LIVE = SessionState.ATTACHED
LOGIN = object()  # a successful `attach` that was allowed to log in
OVER = [("a", 1, ENDED)] * 4  # reads until no node may serve the session


def session_of(owner, epoch, state=LIVE, created_at_ms=0, session_id="id"):
    return Session(session_id, state, owner, epoch, epoch, None, created_at_ms, 0)


def tell(*steps, **options):
    """Each step takes a second. A string is a node that has answered a ping, and a tuple is the arguments of a read."""
    made = Story("alice", LEASE_MS, **options)
    for second, step in enumerate(steps):
        times = (second * 10**9, (second + 1) * 10**9 - 1)
        if step is LOGIN:
            made.add_possible_login()
        elif isinstance(step, str):
            made.add_pong(Pong(*times, step))
        else:
            made.add_read(Read(*times, session_of(*step)))
    return made


@pytest.mark.parametrize(
    ("steps", "kind"),
    [
        ([("a", 1), "a", "b", ("a", 1)], story.TWO),
        ([("a", 1), "b", ("a", 1)], story.NON_OWNER),
        ([("a", 1, ENDED), "a", "a", "a", ("a", 1, ENDED)], story.ENDED),
        ([("a", 1, ENDED), ("a", 1, ENDED), ("b", 2), "b", ("b", 2)], story.ENDED),
    ],
)
def test_what_counts_as_a_violation(steps, kind):
    with pytest.raises(Broken) as broken:
        tell(*steps)
    assert broken.value.finding.kind == kind


@pytest.mark.parametrize("new_life", [("b", 2, LIVE, 5), ("b", 1, LIVE, 0, "another id")])
def test_an_allowed_login_starts_a_life_that_may_be_served(new_life):
    assert tell(*OVER, LOGIN, "b", new_life, "b", new_life).served.node == "b"


@pytest.mark.parametrize(
    ("steps", "kind"),
    [
        ([LOGIN, ("a", 1, ENDED), "a", ("a", 1, ENDED)], story.ENDED),
        ([("a", 2, LIVE, 5), "a", ("a", 2, LIVE, 5)], story.ENDED),
        ([LOGIN, ("a", 1, ENDED), ("a", 2, LIVE, 5), "a", ("a", 2, LIVE, 5)], story.ENDED),
        ([LOGIN, ("b", 2, LIVE, 5), "a", ("b", 2, LIVE, 5)], story.NON_OWNER),
        ([LOGIN, *[("b", 2, ENDED, 5)] * 4, "b", ("b", 2, ENDED, 5)], story.ENDED),
    ],
    ids=["no new life", "no login", "a later revival", "the old connection", "the new life has ended too"],
)
def test_an_allowed_login_excuses_nothing_else(steps, kind):
    with pytest.raises(Broken) as broken:
        tell(*OVER, *steps)
    assert broken.value.finding.kind == kind


@pytest.mark.parametrize("is_passed", [False, True])
def test_a_revival_advises_the_option_only_if_it_was_not_passed(is_passed):
    with pytest.raises(Broken) as broken:
        tell(*OVER, ("a", 2, LIVE, 5), "a", ("a", 2, LIVE, 5), allows_new_login=is_passed)
    assert ("--allow-new-login" in broken.value.finding.hint) is not is_passed


def test_observations_during_a_move_prove_nothing_even_if_the_session_has_come_back():
    assert tell(("a", 1), "a", "b", "a", ("a", 3)).served is None


def test_an_owner_may_serve_an_ended_session_until_its_lease_expires():
    assert tell(("a", 1, ENDED), "a", ("a", 1, ENDED)).served.node == "a"


@pytest.mark.parametrize(
    ("script", "said"),
    [
        ("echo no key >&2", "exited without answering `ping there`.*\nno key"),
        ("read line; echo maybe", "must answer `ping` with yes or no, but answered 'maybe'"),
        ("cat /dev/zero", "with more than 1,024 bytes"),
        ("sleep 600", "did not answer `ping there` within 0.1 s.*flush"),
    ],
)
async def test_a_probe_that_breaks_its_protocol_is_named(script, said, tmp_path, monkeypatch):
    if "sleep" in script:
        monkeypatch.setattr(probe, "PROBE_ANSWER_WAIT_S", 0.1)
    started = await Probe.start("alice", ["sh", "-c", script], tmp_path / "log")
    try:
        with pytest.raises(CouldNotCheck, match=said):
            await started.ping("there")
    finally:
        await started.close()


@pytest.mark.real_clock
def test_a_probe_that_never_sees_service_gets_no_verdict(tmp_path):
    status, said = check(tmp_path, probe="sh -c 'while read line; do echo no; done'")
    assert status == 2
    assert "COULD NOT CHECK: no client was ever served. The probe answered every `attach` with no" in said
