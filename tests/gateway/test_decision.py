"""What a gateway does next for one client. These tests need no cluster."""

import pytest

from raftstore import Binding, Session, SessionState
from raftstore.gateway.decision import ASLEEP_NS, Action, Facts, NextAction, may_stay, next_step
from raftstore.gateway.installed import DialledEndpoint, InstalledClient
from raftstore.protocol.gateway_names import ASLEEP, DIALLED, NOWHERE, UNANSWERED

ME, OTHER = "vpn-1", "vpn-2"
ENTRY = b"key"
HOME = NOWHERE._replace(remote="198.51.100.7:1")
AWAY = NOWHERE._replace(remote="198.51.100.8:1")
SLEEPING = Binding(ASLEEP, "udp", HOME.remote)
ONLY_DIALLED = HOME._replace(proto=DIALLED)
MARKED = HOME._replace(proto=UNANSWERED)

ATTACHED = Session("alice", SessionState.ATTACHED, ME, 1, 1, HOME, 0, expires_at_ms=60_000, last_binding=HOME)
ELSEWHERE = ATTACHED._replace(owner=OTHER)
ENDED = ATTACHED._replace(state=SessionState.TERMINATED)
FROZEN = ATTACHED._replace(state=SessionState.FROZEN)
RECOVERING = ATTACHED._replace(state=SessionState.RECOVERING)
NEVER_HEARD = ATTACHED._replace(binding=NOWHERE, last_binding=NOWHERE)

SERVED = Facts(ME, ATTACHED, ENTRY, InstalledClient(ENTRY, remote=HOME.remote), is_owned=True, renew_before_ms=30_000)
SILENT = SERVED._replace(installed=InstalledClient(ENTRY, handshake_started_ns=1))
WITH_MARK = SILENT._replace(session=ATTACHED._replace(binding=MARKED, last_binding=MARKED))
ARRIVED = SERVED._replace(installed=None)
NEW = Facts(ME, None, ENTRY)

STEPS = {
    "served": (SERVED, None),
    "must leave, before all else": (
        SERVED._replace(must_leave=True, entry=None, evacuate_to=OTHER),
        NextAction(Action.RELEASE),
    ),
    "new, and our turn": (NEW._replace(creator=ME), NextAction(Action.CREATE, NOWHERE)),
    "new, and another's turn": (NEW._replace(creator=OTHER), None),
    "new, and nobody's turn yet": (NEW, None),
    "ended": (NEW._replace(session=ENDED, creator=ME, left_at=SLEEPING), NextAction(Action.CREATE, SLEEPING)),
    "ended and removed": (NEW._replace(session=ENDED, creator=ME, entry=None), None),
    "owned elsewhere": (NEW._replace(session=ELSEWHERE, may_install=True), None),
    "owned elsewhere and removed": (NEW._replace(session=ELSEWHERE, entry=None), None),
    "its packets arrive here": (NEW._replace(session=ELSEWHERE, fetch_with=AWAY), NextAction(Action.FETCH, AWAY)),
    "they arrive here during a move": (NEW._replace(session=FROZEN._replace(owner=OTHER), fetch_with=AWAY), None),
    "being given up": (ARRIVED._replace(is_being_given_up=True, is_owned=False), None),
    "removed": (ARRIVED._replace(entry=None), NextAction(Action.TERMINATE)),
    "moved here": (NEW._replace(session=FROZEN._replace(target=ME)), NextAction(Action.RESUME, HOME)),
    "moving away": (NEW._replace(session=FROZEN._replace(target=OTHER)), None),
    "after an outage": (SERVED._replace(is_owned=False, evacuate_to=OTHER), NextAction(Action.BIND_AGAIN, HOME)),
    "unhealthy": (ARRIVED._replace(may_install=True, evacuate_to=OTHER), NextAction(Action.MIGRATE, to=OTHER)),
    "arrived": (ARRIVED._replace(may_install=True), NextAction(Action.INSTALL)),
    "arrived, but not settled": (ARRIVED, None),
    "waits for long": (ARRIVED._replace(renew_before_ms=60_001), NextAction(Action.RENEW)),
    "roamed": (
        SERVED._replace(installed=InstalledClient(ENTRY, remote=AWAY.remote)),
        NextAction(Action.RECORD_ENDPOINT, AWAY),
    ),
    "dialled": (
        SERVED._replace(session=NEVER_HEARD, installed=InstalledClient(ENTRY, remote=DialledEndpoint(HOME.remote))),
        NextAction(Action.RECORD_ENDPOINT, ONLY_DIALLED),
    ),
    "has answered where it was dialled": (
        SERVED._replace(session=ATTACHED._replace(binding=ONLY_DIALLED, last_binding=ONLY_DIALLED)),
        NextAction(Action.RECORD_ENDPOINT, HOME),
    ),
    "silent for a while": (SILENT._replace(now_ns=1 + ASLEEP_NS), None),
    "silent for long": (SILENT._replace(now_ns=2 + ASLEEP_NS), NextAction(Action.RECORD_ENDPOINT, SLEEPING)),
    "leaves in silence": (
        SILENT._replace(evacuate_to=OTHER, leaves_in_silence=True),
        NextAction(Action.MARK_UNANSWERED, MARKED),
    ),
    "leaves with the mark": (
        WITH_MARK._replace(evacuate_to=OTHER, leaves_in_silence=True),
        NextAction(Action.MIGRATE, to=OTHER),
    ),
    "falls asleep with the mark": (
        WITH_MARK._replace(now_ns=2 + ASLEEP_NS),
        NextAction(Action.RECORD_ENDPOINT, SLEEPING._replace(proto=UNANSWERED)),
    ),
    "answered for by a client": (WITH_MARK._replace(is_answered=True), NextAction(Action.RECORD_ENDPOINT, HOME)),
    "never heard": (SILENT._replace(session=NEVER_HEARD, now_ns=2 + ASLEEP_NS), None),
    "not yet due": (SERVED._replace(renew_before_ms=60_000), None),
    "due": (SERVED._replace(renew_before_ms=60_001), NextAction(Action.RENEW)),
}


@pytest.mark.parametrize("case", STEPS)
def test_the_next_step(case):
    facts, step = STEPS[case]
    assert next_step(facts) == step


def test_the_table_has_every_action():
    assert {step.action for _, step in STEPS.values() if step} == set(Action)


@pytest.mark.parametrize(
    ("entry", "session", "is_owned", "was_guarded", "stays"),
    [
        (ENTRY, None, True, False, True),
        (None, ATTACHED, True, True, False),
        (b"another key", ATTACHED, True, True, False),
        (ENTRY, ATTACHED, False, True, True),
        (ENTRY, RECOVERING, False, True, True),
        (ENTRY, ATTACHED, False, False, False),
        (ENTRY, None, False, True, False),
        (ENTRY, ELSEWHERE, False, True, False),
        (ENTRY, FROZEN, False, True, False),
        (ENTRY, ENDED, False, True, False),
    ],
)
def test_who_may_stay_in_the_data_path(entry, session, is_owned, was_guarded, stays):
    client = InstalledClient(ENTRY)
    assert may_stay(client, entry, session, node_id=ME, is_owned=is_owned, was_guarded=was_guarded) is stays


def test_a_client_without_an_entry_never_stays():
    assert not may_stay(InstalledClient(None), None, ATTACHED, node_id=ME, is_owned=True, was_guarded=True)
