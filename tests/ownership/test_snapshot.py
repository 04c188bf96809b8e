"""Snapshots: a machine restored from one continues exactly like the original."""

import threading

import msgpack
import pytest

from raftstore.ownership import batches
from raftstore.ownership.records import SessionRecord
from raftstore.ownership.snapshot import (
    HEADER,
    PACKED_SESSIONS,
    RESULTS,
    SLICE_RECORDS,
    TABLE,
    TRAILER,
    FrozenState,
    restore,
    state_sum,
)
from raftstore.protocol import ops
from raftstore.storage.values import Limits
from raftstore.types import Table
from tests.support.machines import as_rows, check_state, chunks_of, outcome, pack, records_of, state_digest

B1 = ("t1", "udp", "198.51.100.7:51820")


def history(driver):
    """Give the machine sessions in every state, a cluster map, a draining node and a restarted one."""
    driver.change_map(sessions_max=99_999, partition_policy="terminate")
    for state in ("attached", "recovering", "frozen", "transferred", "terminated"):
        driver.session(state, state)
    driver.do("c", ops.drain)
    driver.do("c", ops.join, inc=333)
    driver.do("b", ops.reattach, "attached", 1, B1)
    driver.do("b", ops.change_table, 0, [("alice", b"10.0.0.2")])


def test_cluster_time_never_outgrows_what_a_snapshot_can_hold(driver):
    """Otherwise a leader that lies about the time could keep the other nodes from starting again."""
    driver.machine.clock_ms = ops.NUMBER_MAX
    driver.batch(jump=60_000)
    assert restore(list(FrozenState(driver.machine).chunks())).clock_ms == ops.NUMBER_MAX


def test_a_restored_machine_is_identical_and_stays_identical(driver):
    """The copy equals the original, remembered results included. Applying the same entries to both keeps them equal."""
    history(driver)
    twin = restore(list(FrozenState(driver.machine).chunks()))
    assert state_digest(twin) == state_digest(driver.machine)
    assert list(records_of(twin)) == list(records_of(driver.machine))
    assert check_state(twin) == []
    assert (twin.tally.owned, twin.tally.attached) == (
        {k: v for k, v in driver.machine.tally.owned.items() if v},
        {k: v for k, v in driver.machine.tally.attached.items() if v},
    )
    begin = len(driver.entries)
    driver.do("a", ops.thaw, "frozen", 2)
    driver.do("b", ops.resume, "transferred", 3)
    driver.raw(driver.entries[begin - 1][1])  # Repeats an operation from before the snapshot.
    assert driver.applied.events == []
    for index, data in driver.entries[begin:]:
        applied = twin.apply(index, 1, data)
    assert outcome(applied) == outcome(driver.applied)
    assert state_digest(twin) == state_digest(driver.machine)


def test_a_frozen_state_is_not_touched_by_what_follows(driver):
    """Another thread can write the frozen state later, while the machine keeps changing."""
    history(driver)
    frozen = FrozenState(driver.machine)
    digest = state_digest(driver.machine)
    driver.do("a", ops.reattach, "attached", 1, B1)
    driver.change_map("ab", sessions_max=7)
    driver.do("b", ops.leave)
    driver.batch(("a", 101, 10_000, []))
    chunks: list[bytes] = []
    writer = threading.Thread(target=lambda: chunks.extend(frozen.chunks()))
    writer.start()
    writer.join()
    assert state_digest(restore(chunks)) == digest
    assert frozen.index < driver.machine.index


def test_many_sessions_and_results_come_in_slices(driver):
    """Each chunk holds a bounded number of records, so that the thread that packs them lets others run in between."""
    packed = [pack(ops.create, 1_000 + n, 2**50, f"s{n}", B1, 600_000) for n in range(2 * SLICE_RECORDS + 1)]
    driver.batch(("a", 101, 0, packed))
    chunks = list(FrozenState(driver.machine).chunks())
    assert len(chunks) >= 1 + 3 + 3 + 1
    assert state_digest(restore(chunks)) == state_digest(driver.machine)


def test_a_slice_of_the_largest_records_is_a_chunk_that_can_be_stored(driver):
    """Fills a slice with records whose strings and numbers are as large as they can be."""
    text, number = "~" * ops.ID_CHARS_MAX, ops.NUMBER_MAX
    binding = "\n".join(["~" * ops.BINDING_TEXT_CHARS_MAX] * 3)
    largest = SessionRecord(
        text, 4, text, number, number, binding, number, number, number, number, text, text, batches.INCARNATION_MAX,
        ops.SEQ_MAX, True, "terminate", number,
    )  # fmt: skip
    for n in range(SLICE_RECORDS):
        driver.machine.sessions[f"{n:~>{ops.ID_CHARS_MAX}}"] = largest._replace(session_id=f"{n:~>{ops.ID_CHARS_MAX}}")
    driver.machine.remembered["a"].results = {ops.SEQ_MAX - n: (None, largest) for n in range(SLICE_RECORDS)}
    entries = {f"{n:~>{ops.ID_CHARS_MAX}}": bytes(ops.TABLE_VALUE_BYTES_MAX) for n in range(SLICE_RECORDS)}
    driver.machine.table = Table(1, entries)
    sizes = [len(chunk) for chunk in FrozenState(driver.machine).chunks()]
    assert sum(size > 1_000_000 for size in sizes) == 3
    assert max(sizes) <= Limits().snapshot_chunk_bytes_max


def test_a_snapshot_has_a_header_its_parts_and_their_counts(driver):
    """`restore` and other releases rely on this layout."""
    history(driver)
    chunks = [msgpack.unpackb(chunk) for chunk in FrozenState(driver.machine).chunks()]
    results = sum(len(memory.results) for memory in driver.machine.remembered.values())
    assert {chunk[0] for chunk in chunks} == {HEADER, PACKED_SESSIONS, RESULTS, TABLE, TRAILER}
    assert chunks[-1] == [TRAILER, len(driver.machine.sessions), results, state_sum(driver.machine), 0]
    assert [len(chunks[0]), chunks[0][:3]] == [7, [0, "raftstore-ownership", 5]]


def test_a_snapshot_whose_checksum_does_not_match_is_refused(driver):
    """The state that `restore` built differs from the one that was written."""
    driver.do("a", ops.join)
    *chunks, trailer = FrozenState(driver.machine).chunks()
    *counts, found_sum, origin = msgpack.unpackb(trailer)
    with pytest.raises(ValueError, match="sum"):
        restore([*chunks, msgpack.packb([*counts, found_sum ^ 1, origin])])


def test_an_empty_machine_has_a_snapshot_too(new_driver):
    """A machine that has applied no entry can be frozen and restored."""
    machine = new_driver("").machine
    assert state_digest(restore(FrozenState(machine).chunks())) == state_digest(machine)


def test_chunks_missing_added_or_out_of_order_are_refused(driver):
    """`restore` accepts only the exact chunks of one state."""
    history(driver)
    chunks = list(FrozenState(driver.machine).chunks())
    wrong = [[], chunks + chunks[-1:], chunks[::-1], [b"junk"], chunks[:-1] + [b"\xc0"]]
    wrong += [chunks[:n] + chunks[n + 1 :] for n in range(len(chunks))]
    wrong += [chunks[:n] + chunks[n : n + 1] + chunks[n:] for n in range(len(chunks))]
    for case in wrong:
        with pytest.raises(ValueError, match="snapshot"):
            restore(case)


def test_a_chunk_with_a_wrong_field_is_refused_or_read_but_never_fatal(driver):
    """Replaces each field of the header and of a stored row. `restore` may raise ValueError only."""
    history(driver)
    chunks = as_rows(chunks_of(driver.machine), 3)
    header, sessions = msgpack.unpackb(chunks[0]), msgpack.unpackb(chunks[1])
    refused = 0
    for value in (None, -1, 2.5, "x", b"x", [], [[]], {}):
        for place in range(len(header)):
            changed = [*header[:place], value, *header[place + 1 :]]
            refused += refuses([msgpack.packb(changed), *chunks[1:]])
        for place in range(len(sessions[1][0])):
            record = [*sessions[1][0][:place], value, *sessions[1][0][place + 1 :]]
            refused += refuses([chunks[0], msgpack.packb([1, [record, *sessions[1][1:]]]), *chunks[2:]])
    assert refused > 150


def refuses(chunks: list[bytes]) -> int:
    try:
        restore(chunks)
    except ValueError:
        return 1
    return 0
