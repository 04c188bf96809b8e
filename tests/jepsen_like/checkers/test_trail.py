"""Tests of the audit trail checkers, which verify the hash chain and the session versions."""

from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from jepsen_like.checkers import acknowledged, audit_chain, trail, versions
from jepsen_like.history import HistoryError
from raftstore.audit.layouts import LEVEL_1, LEVEL_2
from raftstore.ownership import events, records
from raftstore.protocol import ops
from tests.jepsen_like import reference
from tests.jepsen_like.checkers.damage import answers, copied, everywhere, gapped, is_change, place_of
from tests.jepsen_like.reference import TEST, Run

Event = dict[str, Any]


@pytest.fixture(scope="module")
def made() -> Run:
    """A valid run with a few hundred events."""
    return reference.run(21, ops=300)


@pytest.fixture
def run(made: Run) -> Run:
    return copied(made)


# -- the format, written down twice ------------------------------------------------------------------------------------


def test_the_second_copy_of_the_format_agrees_with_the_first() -> None:
    """If a number changed in the production code, auditors could no longer read their old files."""
    assert (*trail.FIELDS, *trail.LATER_FIELDS) == events.FIELDS
    assert {name: code for code, name in enumerate(events.EVENT_NAMES) if code} == trail.EVENTS
    assert {None: 0} | {name: code for code, name in ops.OP_NAMES.items()} == trail.OPS
    assert {name: code for code, name in enumerate(records.STATE_NAMES)} == trail.STATES


def test_the_second_encoding_of_an_event_agrees_with_the_first(made: Run) -> None:
    """Both give the same bytes, so the heads of the chains are equal."""
    for event in made.finals["n1"]["events"]:
        assert trail.fields(event) == LEVEL_1.event_of(event)
        with_address = event | {"remote": "198.51.100.7:1"}
        assert trail.fields(with_address) == LEVEL_2.event_of(with_address)


# -- the chain ---------------------------------------------------------------------------------------------------------


def chain(run: Run, **test: Any) -> Any:
    return audit_chain.check(run.history, TEST | test, run.finals)


def test_equal_complete_trails_pass(run: Run) -> None:
    """They pass with and without a reported head, with file headers, and with an explained gap."""
    assert chain(run).valid is True
    for event in run.finals["n1"]["events"]:
        event.pop("head", None)
    assert chain(run).valid is True
    run.finals["n2"]["events"].insert(0, {"audit": 1, "node": "n2", "first": 1, "prev_head": bytes(32).hex()})
    assert chain(run).valid is True
    gapped(run, "n3")
    assert chain(run).valid is True


def test_a_trail_that_starts_later_is_checked_from_its_header(run: Run) -> None:
    """Old files may have been deleted. Then the header has the head of the chain at that point."""
    lines = run.finals["n2"]["events"]
    end = next(place for place, event in enumerate(lines) if "head" in event and place > 20)
    header = {"audit": 1, "first": end + 2, "prev_head": lines[end]["head"]}
    lines[: end + 1] = [header]
    assert chain(run).valid is True
    header["prev_head"] = bytes(32).hex()
    assert "does not follow" in chain(run).errors[0]


def test_a_changed_field_breaks_the_chain_and_the_agreement(run: Run) -> None:
    """That holds for every field of every event."""
    rng = Random(1)
    for name in trail.FIELDS[2:]:
        broken = copied(run)
        event = rng.choice(broken.finals["n2"]["events"])
        event[name] = {"event": "Renewed", "op": "leave", "incarnation": "00000000000000ff"}.get(
            name,
            "FROZEN" if name.endswith("_state") else (event[name] + 1 if isinstance(event[name], int) else "other"),
        )
        verdict = chain(broken)
        assert verdict.valid is False, name
        if event != run.finals["n2"]["events"][event["number"] - 1]:
            assert any("differ in " + name in error for error in verdict.errors), name


@pytest.mark.parametrize(
    ("damage", "found"),
    [
        (lambda lines: lines.pop(40), "audit event 42 where 41 was expected"),
        (lambda lines: lines.insert(40, dict(lines[40])), "audit event 41 where 42 was expected"),
        (lambda lines: lines.insert(40, lines.pop(45)), "where 41 was expected"),
        (lambda lines: lines[40].update(head="00" * 32), "does not follow"),
        (lambda lines: lines[-1].update(head="00" * 32), "does not follow"),
        (lambda lines: lines[60].update(index=1), "log index 1 after"),
    ],
)
def test_damage_to_one_trail_is_found(run: Run, damage: Callable[[list[Event]], Any], found: str) -> None:
    """A line is removed, duplicated or moved, a head is made up, or an index goes back."""
    damage(run.finals["n2"]["events"])
    verdict = chain(run)
    assert verdict.valid is False
    assert any(found in error and "n2" in error for error in verdict.errors), verdict.errors


def test_an_event_that_is_missing_everywhere_is_found_by_the_state(run: Run) -> None:
    """The replicated head also covers events that are missing from the files."""
    for final in run.finals.values():
        del final["events"][-1]
        final["events"][-1].pop("head", None)
    assert any("the chain head in its state" in error for error in chain(run).errors)


def test_states_that_differ_at_the_same_event_are_found(run: Run) -> None:
    """They are found even if the trails are equal."""
    run.finals["n3"]["head"] = "11" * 32
    assert any("n1 and n3 have different chain heads" in error for error in chain(run).errors)


def test_events_beyond_the_state_are_found(run: Run) -> None:
    """A trail cannot have more events than the state from which it was written."""
    run.finals["n3"]["index"] = 3
    assert any("n3: events up to log index" in error for error in chain(run).errors)


def test_no_trail_is_unknown() -> None:
    """A run without a trail proves nothing."""
    assert audit_chain.check([], TEST, {"n1": {"sessions": []}}).valid == "unknown"
    assert acknowledged.check([], TEST, {}).valid == "unknown"


def test_an_event_without_its_fields_is_rejected(run: Run) -> None:
    """The checker raises an error, and `compose` turns that into "unknown"."""
    del run.finals["n1"]["events"][4]["epoch"]
    with pytest.raises(ValueError, match="n1: audit event 5 without epoch"):
        chain(run)


# -- versions ----------------------------------------------------------------------------------------------------------


def of_versions(run: Run, **test: Any) -> Any:
    return versions.check(run.history, TEST | test, run.finals)


def test_versions_of_a_valid_run_form_one_sequence(run: Run) -> None:
    """Answers, audit events and final states agree, even if one node's trail has a gap."""
    assert of_versions(run).valid is True
    gapped(run, "n1")
    assert of_versions(run).valid is True


@pytest.mark.parametrize(
    ("change", "found"),
    [
        ({"state_version": 2}, "after version"),
        ({"state_version": 1}, "after version"),
        ({"epoch": 1}, "to owner"),
        ({"owner": "n9"}, "to owner"),
        ({"from_state": "FROZEN"}, "begins in FROZEN"),
    ],
)
def test_a_transition_that_does_not_follow_is_found(run: Run, change: Event, found: str) -> None:
    """The version does not grow by one, or owner, epoch or state cannot follow, on all replicas alike."""
    keys = {"state_version": lambda v: v + change["state_version"], "epoch": lambda v: v + 1}

    def spoil(lines: list[Event]) -> None:
        event = lines[place_of(run, lambda e: is_change(e) and e["from_state"] == "ATTACHED")]
        event.update({name: keys[name](event[name]) if name in keys else value for name, value in change.items()})

    everywhere(run, spoil)
    verdict = of_versions(run)
    assert verdict.valid is False
    assert any(found in error for error in verdict.errors), verdict.errors


def test_a_missing_or_duplicated_transition_is_found(run: Run) -> None:
    """Each transition must have exactly one event. Here the hash chain was made to fit."""
    place = place_of(run, is_change, nth=30)
    for change in (lambda lines: lines.pop(place), lambda lines: lines.insert(place, dict(lines[place]))):
        broken = copied(run)
        everywhere(broken, change)
        assert chain(broken).valid is True
        assert any("after version" in error for error in of_versions(broken).errors)


def test_a_session_does_not_continue_after_its_end(run: Run) -> None:
    """A TERMINATED session must never change again."""

    def spoil(lines: list[Event]) -> None:
        event = lines[place_of(run, is_change)]
        event["to_state"] = "TERMINATED"

    everywhere(run, spoil)
    assert any("after the end of the session" in error for error in of_versions(run).errors)


@pytest.mark.parametrize("field", ["state", "owner", "epoch", "binding"])
def test_an_answer_that_differs_from_the_log_is_found(run: Run, field: str) -> None:
    """Each version has only one state, whoever reports it."""
    bound = {}
    for event in answers(run, "ok", "get"):
        bound.setdefault((event["key"], event["value"]["state_version"]), []).append(event)
    twice = next(events for events in bound.values() if len(events) > 1)
    twice[0]["value"] = twice[0]["value"] | {field: 77 if field == "epoch" else "other"}
    verdict = of_versions(run)
    assert verdict.valid is False
    assert any(f"{twice[0]['key']} version" in error for error in verdict.errors)


def test_an_op_that_adds_more_than_its_versions_is_found(run: Run) -> None:
    """An operation raises the version by one, and a migration raises it by two. A new session has version 1."""
    for f in ("reattach", "migrate", "create"):
        broken = copied(run)
        event = answers(broken, "ok", f)[0]
        event["value"] = event["value"] | {"state_version": event["value"]["state_version"] + 1}
        assert any(error.startswith(f"{f} of") for error in of_versions(broken).errors)


def test_a_read_that_shows_the_past_is_found(run: Run) -> None:
    """That is an error for linearizable reads only."""
    creation = answers(run, "ok", "create")[0]
    late = [e for e in answers(run, "ok", "get") if e["key"] == creation["key"] and e["value"]["state_version"] > 4][-1]
    late["value"] = creation["value"]
    assert any("version 1, after" in error for error in of_versions(run).errors)
    for event in run.history:
        if event["process"] == late["process"] and event["f"] == "get":
            event["f"] = "get-local"
    assert of_versions(run).valid is True


def test_a_refusal_without_a_reason_is_found(run: Run) -> None:
    """The node answers VERSION_MISMATCH although the expected version was right."""
    invoke, done = [dict(e) for e in run.history if e["process"] == run.history[1]["process"]][:2]
    fail = {"type": "fail", "f": "renew", "process": 9_999, "key": "zz"}
    session = {"state_version": 3, "epoch": 1, "state": "ATTACHED", "owner": "n1", "binding": "t"}
    run.history.append(invoke | fail | {"type": "invoke", "value": {"expected_version": 3}})
    run.history.append(done | fail | {"value": {"reason": "VERSION_MISMATCH", "session": session}})
    assert any("although the expected version 3 is current" in error for error in of_versions(run).errors)


def test_a_node_that_ends_with_less_than_was_acknowledged_is_found(run: Run) -> None:
    """In its final state, a session is missing or has an older version than a caller was told."""
    reply = max((e for e in answers(run, "ok", "get")), key=lambda e: e["value"]["state_version"])
    for keep in (True, False):
        broken = copied(run)
        sessions = broken.finals["n3"]["sessions"]
        (session,) = [s for s in sessions if s["session_id"] == reply["key"]]
        sessions.remove(session)
        if keep:
            old = next(e["value"] for e in answers(run, "ok", "create") if e["key"] == reply["key"])
            sessions.append(dict(old))
        assert any("n3 ended with" in error for error in of_versions(broken).errors)


def test_a_history_that_cannot_be_paired_is_refused(run: Run) -> None:
    """The checkers do not guess."""
    with pytest.raises(HistoryError):
        versions.check(run.history[5:] + run.history[:5], TEST, run.finals)


# -- ids that live again -----------------------------------------------------------------------------------------------

LIVES = [  # event, state before and after, owner, epoch, version
    ("SessionCreated", None, "ATTACHED", "n1", 1, 1),
    ("Terminated", "ATTACHED", "TERMINATED", "n1", 1, 2),
    ("Revived", "TERMINATED", "ATTACHED", "n1", 2, 3),
    ("Terminated", "ATTACHED", "TERMINATED", "n1", 2, 4),
    ("TombstonesForgotten", None, None, None, 0, 0),  # count=2 floor=9
    ("SessionCreated", None, "ATTACHED", "n2", 10, 10),
]


def history_of(lives: list[tuple[Any, ...]]) -> Any:
    """The verdict on a trail with these events, whose callers got no answers."""
    lines = []
    for number, (event, before, after, owner, epoch, version) in enumerate(lives, 1):
        line = dict.fromkeys(trail.FIELDS) | {"number": number, "index": number, "event": event}
        line |= {"from_state": before, "to_state": after, "owner": owner, "epoch": epoch, "state_version": version}
        forgets = event == "TombstonesForgotten"
        lines.append(line | {"session_id": None if forgets else "s", "detail": "count=2 floor=9" if forgets else None})
    return versions.check([], TEST, {"n1": {"events": lines}})


def test_an_id_may_live_again_above_all_earlier_versions() -> None:
    assert history_of(LIVES).valid is True


@pytest.mark.parametrize(
    ("place", "row"),
    [
        (2, ("Revived", "TERMINATED", "ATTACHED", "n1", 1, 3)),  # the epoch of the previous life
        (2, ("Revived", "TERMINATED", "ATTACHED", "n1", 2, 4)),
        (2, ("Reattached", "TERMINATED", "ATTACHED", "n1", 1, 3)),  # no life starts with that
        (5, ("SessionCreated", None, "ATTACHED", "n2", 1, 1)),  # as if there were no past
        (5, ("SessionCreated", None, "ATTACHED", "n2", 5, 5)),  # above its own past, but not above the floor
        (3, ("Renewed", "ATTACHED", "ATTACHED", "n1", 2, 4)),  # the next life starts while this one lasts
    ],
)
def test_a_life_that_goes_back_or_overlaps_is_found(place: int, row: tuple[Any, ...]) -> None:
    lives = list(LIVES)
    lives[place] = row
    assert history_of(lives).valid is False
