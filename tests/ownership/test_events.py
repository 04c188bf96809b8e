"""The audit trail: every step gives an event, events survive JSON, and an auditor can recompute the hash chain."""

import json
from itertools import groupby

import msgpack
import pytest

from raftstore.audit.layouts import LEVEL_1, LEVEL_2
from raftstore.ownership.batches import pack_op
from raftstore.ownership.events import (
    EVENT_NAMES,
    FIELDS,
    GENESIS_HEAD,
    chain_next,
    event_as_dict,
    pack_events,
)
from raftstore.ownership.machine import STAMP_LEAP_MAX_MS
from raftstore.protocol import ops
from tests.support.machines import encode_batch, pack, records_of

B1 = ("t1", "udp", "198.51.100.7:51820")
FAR_MS = 2**50
NODE_A = ("a", 101, 0)  # its id, its incarnation, and the lowest `seq` that it waits for


def story(driver):
    """Run a history in which every kind of event occurs, and return all events."""
    events = []

    def do(*args, **kwargs):
        driver.do(*args, **kwargs)
        events.extend(driver.applied.events)

    events.extend(driver.change_map(partition_policy="deny").events)
    do("a", ops.join)
    for op in (
        (ops.create, "s", B1, 600_000),
        (ops.reattach, "s", 1, B1),
        (ops.detach, "s", 2, "NO_DELIVERY"),
        (ops.renew, "s", 3, 600_000),
        (ops.freeze, "s", 4, "DRAIN", "b"),
        (ops.thaw, "s", 5),
        (ops.freeze, "s", 6, "MIGRATION", "b"),
        (ops.transfer, "s", 7),
        (ops.thaw, "s", 8),
    ):
        do("a", *op)
    do("b", ops.resume, "s", 8, B1)
    do("a", ops.create, "t", B1, 1_000)
    do("b", ops.terminate, "s", 9, "POLICY")
    driver.now_ms += 1_000
    do("a", ops.sweep, [("t", 1)])
    do("b", ops.revive, "s", B1, 600_000, None, 10)
    driver.now_ms += 86_400_000
    do("a", ops.renew_lease)
    do("a", ops.sweep, [("t", 2)])
    do("c", ops.renew_lease)
    do("c", ops.change_table, 0, [("n", b"")])
    do("c", ops.drain)
    do("c", ops.leave)
    events.extend(driver.batch(jump=5).events)
    events.extend(driver.raw(b"nonsense").events)
    return events


def test_every_kind_of_event_occurs_with_a_running_number(driver):
    """Events are numbered without a gap over the whole history. Other files test the remaining kinds."""
    first = driver.machine.event_seq + 1
    events = story(driver)
    assert [event[0] for event in events] == list(range(first, first + len(events)))
    elsewhere = {"Restored", "ValueChanged", "NodeUndrained", "LeaseEndedEarly", "Rebound"}
    assert {event_as_dict(event)["event"] for event in events} == set(EVENT_NAMES[1:]) - elsewhere
    assert driver.machine.event_seq == events[-1][0]


def test_events_survive_json_exactly(driver):
    """An event read back from its JSON line equals the original. Other keys in the line are ignored."""
    for event in story(driver):
        line = json.loads(json.dumps({**event_as_dict(event), "head": "00", "time": "2030-01-01"}))
        assert LEVEL_1.event_of(line) == event


def test_an_auditor_recomputes_the_chain_from_json_lines_alone(new_driver):
    """The lines of one log index, packed in order, are that batch's bytes. Hashing them gives the machine's head."""
    driver = new_driver("")
    events = []
    for node in "abc":
        driver.do(node, ops.join)
        events.extend(driver.applied.events)
    events.extend(story(driver))
    lines = [json.dumps(event_as_dict(event)) for event in events]
    head = GENESIS_HEAD
    for index, batch in groupby((LEVEL_1.event_of(json.loads(line)) for line in lines), key=lambda event: event[1]):
        head = chain_next(head, index, pack_events(list(batch)))
    assert head == driver.machine.head


def test_an_event_names_the_requester(driver):
    """The name wraps the operation. The next operation of the same group does not inherit it."""
    named = pack_op(ops.create, 91, FAR_MS, ("s", B1, 600_000, None), "alice")
    refused = pack_op(ops.renew, 92, FAR_MS, ("s", 7, 600_000), "local:root")
    plain = pack_op(ops.renew, 93, FAR_MS, ("s", 1, 600_000))
    _, _, results = driver.batch((*NODE_A, [named, refused, plain])).groups[0]
    assert [seq for seq, _ in results] == [91, 92, 93]
    shown = [event_as_dict(event) for event in driver.applied.events]
    assert [(e["event"], e["asked_by"]) for e in shown] == [
        ("SessionCreated", "alice"),
        ("Refused", "local:root"),
        ("Renewed", None),
    ]


@pytest.mark.parametrize("name", ["", "a" * 65, "two words", "\n", 7, None])
def test_an_invalid_name_fails_only_its_operation(driver, name):
    """A faulty node cannot put anything else into the trail, and `apply` continues."""
    op = [ops.renew.number, 91, FAR_MS, "s", 1, 600_000]
    driver.session("attached")
    driver.batch((*NODE_A, [msgpack.packb([name, op]), msgpack.packb(op)]))
    shown = [event_as_dict(event) for event in driver.applied.events]
    assert [(e["event"], e["reason"], e["asked_by"]) for e in shown] == [
        ("Refused", "MALFORMED", None),
        ("Renewed", None, None),
    ]


def test_a_batch_without_events_leaves_the_head_unchanged(driver):
    """Lease renewals and empty batches are not events. A refused renewal is one, so it extends the chain."""
    head = driver.machine.head
    driver.do("a", ops.renew_lease)
    driver.batch()
    assert driver.machine.head == head
    assert driver.applied.events_packed == b""
    driver.pass_ms(4_000)
    driver.do("a", ops.renew_lease)
    assert driver.machine.head == head
    driver.do("a", ops.renew_lease, inc=9)
    assert driver.machine.head == driver.applied.head != head


def test_a_refusal_names_the_op_the_actor_and_the_current_session(driver):
    """The event of a refusal says who asked for what, when, and why the answer was no."""
    driver.session("attached")
    driver.do("b", ops.reattach, "s", 1, B1)
    shown = event_as_dict(driver.applied.events[0])
    assert shown == {
        "number": driver.machine.event_seq,
        "index": driver.index,
        "at_ms": 1_000,
        "wall_ms": 0,
        "event": "Refused",
        "session_id": "s",
        "node": "b",
        "op": "reattach",
        "incarnation": f"{202:016x}",
        "seq": driver.seq,
        "from_state": "ATTACHED",
        "to_state": "ATTACHED",
        "owner": "a",
        "epoch": 1,
        "state_version": 1,
        "reason": "OWNERSHIP_CONFLICT",
        "detail": None,
        "asked_by": None,
    }


def test_a_refusal_before_the_session_lookup_still_names_it(driver):
    """So all refusals can be found by session, even those of late operations and fenced processes."""
    for kwargs in ({"deadline": 1}, {"inc": 9}):
        driver.do("a", ops.reattach, "s", 1, B1, **kwargs)
        assert event_as_dict(driver.applied.events[0])["session_id"] == "s"


def test_a_change_of_owner_records_its_cause(driver):
    """The event says whether the owner changed by TRANSFER or by FAILOVER."""
    driver.session("transferred")
    shown = event_as_dict(driver.applied.events[0])
    assert (shown["event"], shown["reason"], shown["owner"], shown["detail"]) == ("OwnerChanged", "TRANSFER", "b", "a")
    driver.session("attached", "t")
    driver.pass_ms(4_000, alive="c")
    driver.do("c", ops.failover, "t", 1)
    shown = event_as_dict(driver.applied.events[0])
    assert (shown["event"], shown["reason"], shown["owner"], shown["epoch"]) == ("OwnerChanged", "FAILOVER", "c", 2)


def test_an_undecodable_batch_is_one_event_and_changes_nothing_else(driver):
    """Neither the cluster time nor any session or node changes."""
    driver.session("attached")
    before = (records_of(driver.machine), dict(driver.machine.nodes), driver.machine.clock_ms)
    applied = driver.raw(b"\xc1\xc1")
    assert [event_as_dict(event)["event"] for event in applied.events] == ["MalformedBatch"]
    assert (records_of(driver.machine), driver.machine.nodes, driver.machine.clock_ms) == before


def test_a_timestamp_years_ahead_does_not_move_cluster_time(driver):
    """Cluster time never goes back, so after such a leap every later operation would miss its deadline."""
    before = driver.machine.clock_ms
    for stamp_ms in (2**53 - 1, before + STAMP_LEAP_MAX_MS + 1):
        applied = driver.raw(encode_batch(stamp_ms, 0, None, []))
        assert [event_as_dict(event)["event"] for event in applied.events] == ["MalformedBatch"]
        assert driver.machine.clock_ms == before
    driver.raw(encode_batch(before + STAMP_LEAP_MAX_MS, 0, None, []))
    assert driver.machine.clock_ms == before + STAMP_LEAP_MAX_MS


def test_a_malformed_op_is_refused_alone(driver):
    """The machine still applies the other operations of the batch, in order."""
    good = pack(ops.create, 900, 2**50, "s", B1, 600_000), pack(ops.create, 902, 2**50, "t", B1, 600_000)
    applied = driver.batch(("a", 101, 0, [good[0], b"\x93\x0b\xcd\x03\x85\xc0", good[1]]))
    assert [(seq, code) for seq, (code, _) in applied.groups[0][2]] == [(900, None), (901, "MALFORMED"), (902, None)]
    assert [event_as_dict(event)["event"] for event in applied.events] == [
        "SessionCreated",
        "Refused",
        "SessionCreated",
    ]


@pytest.mark.parametrize("field", FIELDS)
def test_an_invalid_line_is_not_an_event(driver, field):
    """`event_of` refuses a line in which a field is missing or has the wrong type."""
    driver.change_map(level=2)
    driver.session("attached")
    shown = event_as_dict(driver.applied.events[0])
    assert LEVEL_2.event_of(shown) == driver.applied.events[0]
    for bad in (2.5, [], {}, True):
        assert LEVEL_2.event_of({**shown, field: bad}) is None
    del shown[field]
    assert LEVEL_2.event_of(shown) is None


def test_a_record_has_the_index_at_which_its_owner_got_it(driver):
    """Only creation and a change of owner set `owned_since` to the index of their log entry."""
    driver.do("a", ops.create, "s", B1, 600_000, None)
    created = driver.index
    driver.do("a", ops.reattach, "s", 1, B1, None)
    driver.do("a", ops.freeze, "s", 2, "MIGRATION", "b")
    assert driver.machine.sessions["s"].owned_since == created
    driver.do("a", ops.transfer, "s", 3)
    moved = driver.index
    driver.do("b", ops.resume, "s", 4, B1)
    assert driver.machine.sessions["s"].owned_since == moved
