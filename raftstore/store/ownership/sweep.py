"""What happens when time runs out: the rules that end, release and forget sessions, and the index that finds them.

The leader regularly proposes a `sweep` that names sessions which seem overdue, each with the version that the leader
saw. The machine then re-evaluates each session, by the time of the entry, and only if its version is still the same. A
sweep is therefore harmless if it arrives late, twice, or from a deposed leader.

A session still ends exactly on time, because no operation can change it after its time has passed (check 10 in
`transitions.py`). The sweep only records that.

An ended session stays as a tombstone for `sessions.tombstone_keep_ms`. A sweep then forgets it, and its id may be
reused. `StateMachine.floor` ensures that this never decreases the id's version or epoch.

`DueIndex` finds the sessions to propose. Each node keeps its own, and it is not part of the replicated state. A bug in
it could end a session late, but never too early.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator
from operator import length_hint
from typing import TYPE_CHECKING

from raftstore.protocol.ops import NUMBER_AT, SEQ_AT
from raftstore.store.ownership.events import Kind
from raftstore.store.ownership.nodes import counts_as_lost, forget_removed
from raftstore.store.ownership.records import (
    ATTACHED,
    FROZEN,
    REATTACH_WINDOW,
    RECOVERING,
    TERMINATED,
    NodeRecord,
    Op,
    Result,
    SessionRecord,
    acts_until_ms,
    is_lost,
    recovering,
)
from raftstore.store.ownership.ungated import UNGATED_LEVEL, is_held

if TYPE_CHECKING:
    from raftstore.store.ownership.machine import StateMachine, Step

TTL_EXPIRED = "TTL_EXPIRED"
FREEZE_TIMEOUT = "FREEZE_TIMEOUT"
RESUME_TIMEOUT = "RESUME_TIMEOUT"
OWNER_RESTARTED = "OWNER_RESTARTED"
OWNER_LOST = "OWNER_LOST"
MOVE_REFUSED = "MOVE_REFUSED"
# With these reasons a session is without a binding at its owner, although its client has not left.
LEFT_OVER = frozenset((FREEZE_TIMEOUT, RESUME_TIMEOUT, OWNER_RESTARTED, MOVE_REFUSED))

SLOT_MS = 500  # the resolution of the index, which offers a session up to this much late
RETRY_SLOTS = 2  # A session that was offered is offered again after this many slots, in case its sweep was lost.
HELD_SLOTS = 20  # A tombstone held by a gateway without a gate is checked again after this many slots.
PAGE_SESSIONS = 512  # how many of a slot's ids are stored in one tuple
# How many records one call of `due` examines, so that it never stalls the event loop. The next sweep continues.
VISITS_MAX = 2_048


def overdue(record: SessionRecord, nodes: dict[str, NodeRecord], now_ms: int) -> tuple[int, str] | None:
    """Return the state that an overdue session must move to, and the reason. Return None if nothing is due.

    The first matching rule wins:

    1. Its TTL has expired: TERMINATED.
    2. Its client did not reattach in time: TERMINATED.
    3. Its policy is "terminate", and its owner is lost, or was lost at some point since it got the session: TERMINATED.
    4. It is being moved, and the transfer or the resume did not arrive in time: RECOVERING at its current owner.
    5. A new process runs as its owner, and the older one that bound it can no longer act: RECOVERING, because the
       binding has gone with the older process.

    If the owner is lost and the policy is "deny", the session waits until another node takes it over, or one of the
    other rules applies.
    """
    state = record.state
    owner = nodes.get(record.owner)
    if state == TERMINATED or owner is None:
        return None
    if now_ms >= record.expires_at_ms:
        return TERMINATED, TTL_EXPIRED
    if record.reattach_by_ms is not None and now_ms >= record.reattach_by_ms:
        return TERMINATED, REATTACH_WINDOW
    if record.policy == "terminate" and (is_lost(owner, now_ms) or record.owned_since < owner.lost_index):
        return TERMINATED, OWNER_LOST
    if record.freeze_by_ms is not None and now_ms >= record.freeze_by_ms:
        return RECOVERING, RESUME_TIMEOUT if record.transferred else FREEZE_TIMEOUT
    if state == ATTACHED and record.owner_inc != owner.incarnation and now_ms >= owner.fence_until_ms:
        return RECOVERING, OWNER_RESTARTED
    return None


def ended_with_owner(machine: StateMachine, record: SessionRecord, now_ms: int) -> bool:
    """Return whether the policy "terminate" has ended the session by `now_ms`, and only the sweep is still to come.

    If this is true at the time of an entry, it stays true. Time never goes back, and an entry that gives the owner a
    lease again, or makes it the only member, records the loss.
    """
    if record.policy != "terminate" or record.state == TERMINATED:
        return False
    owner = machine.nodes.get(record.owner)
    return owner is not None and (record.owned_since < owner.lost_index or counts_as_lost(machine, owner, now_ms))


def as_swept(machine: StateMachine, record: SessionRecord) -> SessionRecord:
    """Return the record for a reader. A session that has ended with its owner appears as the sweep will leave it."""
    now_ms = machine.clock_ms
    if not ended_with_owner(machine, record, now_ms):
        return record
    due = overdue(record, machine.nodes, now_ms)
    forget_ms = now_ms + int(machine.params["tombstone_keep_ms"])
    return _tombstone(record, OWNER_LOST if due is None else due[1], forget_ms, 0)


def is_crowded(machine: StateMachine) -> bool:
    """Return whether tombstones fill more than half of the capacity left by live sessions."""
    return len(machine.sessions) + machine.tally.ended > int(machine.params["sessions_max"])


def has_stopped(record: SessionRecord, now_ms: int, jumped_ms: int) -> bool:
    """Return whether the last owner of an ended session is guaranteed to have stopped acting for it.

    Before that, the machine neither revives nor forgets the session. Otherwise the id could get a second owner.
    """
    return now_ms - jumped_ms >= record.fence_until_ms


def sweep(step: Step, _actor: NodeRecord, op: Op) -> Result:
    """Apply a sweep, which also forgets nodes that left the cluster.

    A session that has changed since the leader picked it, or is not due, is left alone and gets no event. All forgotten
    tombstones share one event.
    """
    _, _, _, candidates = op
    forgotten = 0
    for session_id, version in candidates:
        record = step.sessions.get(session_id)
        if record is None or record.state_version != version:
            continue
        due = overdue(record, step.nodes, step.now_ms)
        if due is not None:
            _sweep_one(step, op, record, *due)
        elif record.state == TERMINATED and _may_forget(step, record):
            step.forget(record)
            forgotten += 1
    forget_removed(step)
    if forgotten:
        step.note("TombstonesForgotten", op[NUMBER_AT], op[SEQ_AT], f"count={forgotten} floor={step.machine.floor}")
    return (None, None)


def _may_forget(step: Step, record: SessionRecord) -> bool:
    if not has_stopped(record, step.now_ms, step.machine.jumped_ms):
        return False
    if step.machine.level >= UNGATED_LEVEL and is_held(step.machine, record):
        return False
    return step.now_ms >= record.expires_at_ms or is_crowded(step.machine)


def _sweep_one(step: Step, op: Op, record: SessionRecord, to_state: int, reason: str) -> None:
    event: Kind
    if to_state == TERMINATED:
        event = "Terminated" if reason == OWNER_LOST else "Expired"
        new = terminated(step, record, reason)
    else:
        event = "Thawed" if record.state == FROZEN else "Detached"
        by_ms = step.soon_ms("reattach_window_ms")
        new = recovering(record, record.owner, record.epoch, record.owner_inc, by_ms, reason)
    step.commit(op, record, new, event, reason, None)


def terminated(step: Step, old: SessionRecord, reason: str, owner_has_stopped: bool = False) -> SessionRecord:
    """Return the record of a session that has ended: its tombstone.

    The owner may be partitioned. It then does not know that the session has ended, and acts for the session until its
    lease expires. The tombstone remembers that time, unless `owner_has_stopped`.

    From protocol level 2 on, that time is never before the session's end, so a gateway without a gate can report with
    one number which of its ended sessions it has released.
    """
    until_ms = acts_until_ms(step.nodes.get(old.owner))
    if step.machine.level >= UNGATED_LEVEL:
        until_ms = max(until_ms, step.now_ms)
    fence_ms = 0 if owner_has_stopped else until_ms - step.machine.jumped_ms
    return _tombstone(old, reason, step.soon_ms("tombstone_keep_ms"), max(0, fence_ms))


def _tombstone(old: SessionRecord, reason: str, forget_ms: int, fence_until_ms: int) -> SessionRecord:
    return old._replace(
        state=TERMINATED,
        state_version=old.state_version + 1,
        binding=None,
        expires_at_ms=forget_ms,
        reattach_by_ms=None,
        freeze_by_ms=None,
        target=None,
        reason=reason,
        transferred=False,
        fence_until_ms=fence_until_ms,
        value=None,
        tokens=None,
    )


def next_due_ms(record: SessionRecord) -> int:
    """Return when the session itself becomes overdue. The loss of its owner does not count here."""
    expires_ms = record.expires_at_ms
    return min(expires_ms, record.reattach_by_ms or expires_ms, record.freeze_by_ms or expires_ms)


class _Slot:
    """The sessions that are filed under one time.

    Most ids are stored in plain tuples of strings, because Python's garbage collector stops tracking such tuples.
    """

    __slots__ = ("_last", "_pages", "number")

    def __init__(self, number: int) -> None:
        self.number = number  # `DueIndex` shares this one object among all sessions of the slot.
        self._pages: list[tuple[str, ...]] = []
        self._last: list[str] = []

    def __len__(self) -> int:
        """Return a number that is 0 only if the slot is empty."""
        return len(self._last) + len(self._pages)

    def add(self, session_id: str) -> None:
        if len(self._last) >= PAGE_SESSIONS:
            self._pages.append(tuple(self._last))
            self._last.clear()
        self._last.append(session_id)

    def pop(self) -> str:
        if not self._last:
            self._last.extend(self._pages.pop())
        return self._last.pop()


class _Calendar:
    """Ids to be checked when they are due, in slots of SLOT_MS."""

    __slots__ = ("_heap", "_slots")

    def __init__(self) -> None:
        self._slots: dict[int, _Slot] = {}
        self._heap: list[int] = []

    def add(self, session_id: str, slot: int) -> int:
        """File an id. Returns the number of the slot, as the same object for all ids in it."""
        members = self._slots.get(slot)
        if members is None:
            members = self._slots[slot] = _Slot(slot)
            heapq.heappush(self._heap, slot)
        members.add(session_id)
        return members.number

    def first_ms(self) -> int:
        """Return the time of the first slot, or 0 if there is none."""
        return self._heap[0] * SLOT_MS if self._heap else 0

    def pop(self, until_ms: int) -> tuple[str, int] | None:
        """Remove an id whose slot is due by `until_ms`, and return it with the number of the slot."""
        if not self._heap or self.first_ms() > until_ms:
            return None
        slot = self._heap[0]
        members = self._slots[slot]
        session_id = members.pop()
        if not len(members):
            heapq.heappop(self._heap)
            del self._slots[slot]
        return session_id, slot


class DueIndex:
    """Finds overdue sessions without scanning all of them.

    Each session is filed in a slot of SLOT_MS, under the time at which it first becomes overdue. If a change makes the
    session due later, it stays in its slot, and is filed again when the slot comes up. Most changes to a session thus
    cost nothing here.

    Tombstones have a calendar of their own, under the times at which they may be forgotten. The oldest can thus be
    found quickly when there are too many.

    When a node restarts or is lost, its sessions can become due immediately. The index then scans all sessions, a few
    with each call of `due`. This is also how a new index finds the sessions that predate it.
    """

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._living = _Calendar()
        self._ended = _Calendar()
        self._filed: dict[str, int] = {}  # Each session's current slot. Its id may also linger in older slots.
        self._seen_nodes: tuple[tuple[object, ...], ...] = ()  # what the last scan knew of restarts and losses
        # The sessions to check because a node restarted or was lost. Their ids are in a plain tuple, because the
        # garbage collector would traverse a list in each of its full passes.
        self._scan: Iterator[str] = reversed(())

    def note(self, changed: Iterable[SessionRecord]) -> None:
        """File the records that may be overdue earlier than before, or have ended.

        Call this with every `Step.due_earlier`. Other records do no harm. But looking up one session among a million
        for every transition would make applying about 20% slower.
        """
        for record in changed:
            slot = next_due_ms(record) // SLOT_MS + 1
            if record.state == TERMINATED or slot < self._filed.get(record.session_id, slot + 1):
                self._file(record, slot)

    def _file(self, record: SessionRecord, slot: int) -> None:
        calendar = self._ended if record.state == TERMINATED else self._living
        self._filed[record.session_id] = calendar.add(record.session_id, slot)

    def due(self, now_ms: int, limit: int) -> list[tuple[str, int]]:
        """Return up to `limit` sessions that a sweep would change at `now_ms`, with their versions.

        One call examines no more than VISITS_MAX records, so that it never stalls the event loop. If it returns `limit`
        sessions, call it again soon. A session that was returned is returned again a little later if it is still due,
        because its sweep may have been lost.
        """
        found: dict[str, int] = {}
        visits = self._visit(self._living, now_ms, now_ms, limit, found, 0)
        until_ms = max(now_ms, self._ended.first_ms()) if is_crowded(self._machine) else now_ms
        visits = self._visit(self._ended, until_ms, now_ms, limit, found, visits)
        visits = self._visit_scan(now_ms, limit, found, visits)
        self._visit(self._ended, now_ms, now_ms, limit, found, visits)  # The scan may have filed old tombstones.
        return list(found.items())

    def _visit(
        self, calendar: _Calendar, until_ms: int, now_ms: int, limit: int, found: dict[str, int], visits: int
    ) -> int:
        """Check the sessions whose slots are due by `until_ms`. Returns the updated number of visits."""
        while visits < VISITS_MAX and len(found) < limit and (filed := calendar.pop(until_ms)) is not None:
            visits += 1
            session_id, slot = filed
            if self._filed.get(session_id) != slot:
                continue
            record = self._machine.sessions.get(session_id)
            if record is None:  # A sweep has forgotten it.
                del self._filed[session_id]
            elif record.state == TERMINATED and is_held(self._machine, record):
                self._file(record, until_ms // SLOT_MS + HELD_SLOTS)
            elif record.state == TERMINATED:
                if has_stopped(record, now_ms, self._machine.jumped_ms):
                    found[session_id] = record.state_version
                self._file(record, until_ms // SLOT_MS + RETRY_SLOTS)
            elif not self._offer(record, now_ms, found):
                self._file(record, max(next_due_ms(record), now_ms) // SLOT_MS + 1)
        return visits

    def _offer(self, record: SessionRecord, now_ms: int, found: dict[str, int]) -> bool:
        """Add a session to `found` if it is overdue, and file it for the next check. Returns whether it was added.

        A frozen session of a lost owner stays frozen. It could not be reattached there, so the reattach window that
        starts with the thaw would end it, while the other sessions of that owner wait for a takeover.
        """
        nodes = self._machine.nodes
        due = overdue(record, nodes, now_ms)
        if due is None:
            return False
        if record.state == FROZEN and due[0] != TERMINATED and is_lost(nodes.get(record.owner), now_ms):
            return False
        found[record.session_id] = record.state_version
        self._file(record, now_ms // SLOT_MS + RETRY_SLOTS)
        return True

    def _visit_scan(self, now_ms: int, limit: int, found: dict[str, int], visits: int) -> int:
        """Continue the scan of all sessions, if a node has restarted or was lost. Returns the same as `_visit`."""
        if not length_hint(self._scan):
            seen = tuple(
                (
                    node.node_id,
                    node.incarnation,
                    node.lease_until_ms if is_lost(node, now_ms) else 0,
                    node.fence_until_ms if node.fence_until_ms <= now_ms else 0,
                    node.lost_index,
                )
                for node in self._machine.nodes.values()
            )
            if seen == self._seen_nodes:
                return visits
            self._seen_nodes = seen
            self._scan = reversed(self._machine.sessions.ids())
        while length_hint(self._scan) and visits < VISITS_MAX and len(found) < limit:
            visits += 1
            record = self._machine.sessions.get(next(self._scan))
            if record is None or record.session_id in found or self._offer(record, now_ms, found):
                continue
            if record.session_id not in self._filed:
                self.note((record,))
        return visits
