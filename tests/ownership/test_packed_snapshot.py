"""A snapshot stores sessions in their in-memory form."""

from zlib import crc32

import msgpack
import pytest

from raftstore.ownership import sessions
from raftstore.ownership.sessions import ReplicaDiverged
from raftstore.ownership.snapshot import SLICE_RECORDS, data_format, restore, state_sum
from raftstore.protocol import ops
from tests.support.machines import as_rows, check_state, chunks_of, encode_batch, pack, records_of, state_digest

BINDING = ("t1", "udp", "198.51.100.7:51820")
STATES = ("attached", "recovering", "frozen", "transferred", "terminated")
PACKED = 5  # the kind of a chunk of sessions, as files hold it


@pytest.fixture
def filled(driver):
    driver.change_map(level=4)
    for state in STATES:
        driver.session(state, state)
    return driver


def forged(machine, change):
    """Return a snapshot in which `change(ids, bodies)` has edited the sessions, with a matching checksum."""
    header, piece, *rest, trailer = chunks_of(machine)
    _, ids, bodies = msgpack.unpackb(piece)
    change(ids, bodies)
    pairs = [(name, body) for name, body in zip(ids, bodies, strict=False) if (type(name), type(body)) == (str, bytes)]
    end = msgpack.unpackb(trailer)
    end[3] += sum(crc32(body, crc32(name.encode())) for name, body in pairs) - machine.sessions.sum()
    return [header, msgpack.packb([PACKED, ids, bodies]), *rest, msgpack.packb(end)]


@pytest.mark.parametrize("level", [1, 4])
def test_every_level_writes_packed_sessions(driver, level):
    driver.change_map(level=level)
    driver.session("attached")
    chunks = chunks_of(driver.machine)
    assert (data_format(chunks[0]), msgpack.unpackb(chunks[1])[0]) == (5, PACKED)


@pytest.mark.parametrize("stored_format", [3, 4])
def test_stored_rows_give_the_same_state(filled, stored_format):
    twin = restore(as_rows(chunks_of(filled.machine), stored_format))
    assert (state_sum(twin), state_digest(twin)) == (state_sum(filled.machine), state_digest(filled.machine))


@pytest.mark.parametrize("kept", [0, 100, 10_000], ids=["packed", "mixed", "unpacked"])
def test_a_restored_machine_keeps_the_checksum_of_the_original(filled, monkeypatch, kept):
    monkeypatch.setattr(sessions, "UNPACKED_KEPT", kept)
    monkeypatch.setattr(sessions, "PACK_MIN", 0)
    creates = [pack(ops.create, 1_000 + n, 2**50, f"s{n}", BINDING, 600_000) for n in range(SLICE_RECORDS + 1)]
    filled.batch(("a", 101, 0, creates))
    machine = filled.machine
    twin = restore(chunks_of(machine))
    assert list(records_of(twin).items()) == list(records_of(machine).items())
    assert check_state(twin) == []
    assert chunks_of(twin) == chunks_of(machine)
    assert filled.do("a", ops.reattach, "s0", 1, BINDING)[0] == "OK"
    twin.apply(filled.index, 1, filled.entries[-1][1])
    assert (state_sum(twin), state_digest(twin)) == (state_sum(machine), state_digest(machine))


def test_a_record_that_has_changed_in_memory_is_not_written(filled):
    machine = restore(chunks_of(filled.machine))
    machine.sessions._packed["attached"] = machine.sessions._packed["recovering"]
    with pytest.raises(ReplicaDiverged):
        chunks_of(machine)


def first_body(edit):
    return lambda _, bodies: bodies.__setitem__(0, edit(bodies[0]))


def move_boundary(_, bodies):
    bodies[:2] = bodies[0][:-1], bodies[0][-1:] + bodies[1]


FORGERIES = {
    "id twice": lambda ids, _: ids.__setitem__(1, ids[0]),
    "id with a space": lambda ids, _: ids.__setitem__(0, "a b"),
    "id is a list": lambda ids, _: ids.__setitem__(0, []),
    "id missing": lambda ids, _: ids.pop(),
    "record missing": lambda _, bodies: bodies.pop(),
    "no sessions": lambda ids, bodies: (ids.clear(), bodies.clear()),
    "boundary moved": move_boundary,
    "text": first_body(lambda _: "text"),
    "empty": first_body(lambda _: b""),
    "cut": first_body(lambda body: body[:-1]),
    "longer": first_body(lambda body: body + b"\x00"),
    "no array": first_body(lambda _: b"\x01"),
    "deeply nested": first_body(lambda _: b"\x91" * 5_000 + b"\x00"),
    "huge array": first_body(lambda _: b"\xdd\xff\xff\xff\xff"),
    "state in two bytes": first_body(lambda body: body[:3] + b"\xcc" + body[3:]),
}


@pytest.mark.parametrize("name", FORGERIES)
def test_forged_sessions_are_refused_although_the_checksum_matches(filled, name):
    restore(forged(filled.machine, lambda *_: None))
    with pytest.raises(ValueError, match="the snapshot holds") as refusal:
        restore(forged(filled.machine, FORGERIES[name]))
    assert "sum" not in str(refusal.value)


def test_packed_sessions_are_refused_in_an_earlier_format(filled):
    header, *rest = chunks_of(filled.machine)
    fields = msgpack.unpackb(header)
    fields[2] = 4
    with pytest.raises(ValueError, match="snapshot"):
        restore([msgpack.packb(fields), *rest])


@pytest.mark.parametrize("state", STATES)
def test_a_forged_field_is_refused_or_harmless_to_apply(filled, state):
    at = STATES.index(state)
    values = (None, True, -1, 0, 1, 2, 3, 4, 2**64 - 1, -(2**63), 2.5, "", "x", "\udcff", b"x", [], {})
    refused = 0
    for place in range(19):
        for value in values:

            def change(_, bodies, place=place, value=value):
                fields = msgpack.unpackb(bodies[at])
                fields[place : place + 1] = [value]
                bodies[at] = msgpack.packb(fields, unicode_errors="surrogateescape")

            chunks = forged(filled.machine, change)
            try:
                restore(chunks)
            except ValueError:
                refused += 1
            else:
                apply_transitions(chunks, state, filled.now_ms)
    assert refused > 150


def apply_transitions(chunks, session_id, now_ms):
    """Apply each of several operations to a fresh copy, and write a snapshot of the result."""
    version = restore(chunks).sessions[session_id].state_version
    asked = [
        ("a", 101, ops.reattach, (session_id, version, BINDING)),
        ("a", 101, ops.renew, (session_id, version, 9_000)),
        ("a", 101, ops.transfer, (session_id, version)),
        ("a", 101, ops.thaw, (session_id, version)),
        ("b", 202, ops.resume, (session_id, version)),
        ("a", 101, ops.terminate, (session_id, version, "POLICY")),
        ("a", 101, ops.sweep, ([(session_id, version)],)),
    ]
    for node, incarnation, op, fields in asked:
        machine = restore(chunks)
        group = (node, incarnation, 0, [pack(op, 9_000, 2**50, *fields)])
        machine.apply(machine.index + 1, 1, encode_batch(now_ms, 0, None, [group]))
        chunks_of(machine)
