"""A calendar of session ids, from which `DueIndex` takes the earliest, and can remove any other in constant time.

Its memory depends on the ids that it holds now, and not on how many have passed through.
"""

import heapq
from sys import getsizeof
from typing import Any

# The heap is rebuilt when it lists this many more empty slots than occupied ones.
EMPTY_SLOTS_MAX = 64
# A dict keeps the memory that it once needed, so a slot is rebuilt when it uses more than this for each id.
ID_OVERHEAD_BYTES = 128


class Calendar:
    """Ids in numbered slots. The caller remembers the slot of each id.

    `add` and `remove` return the objects that the calendar already has for a slot's number and for an id. A caller that
    keeps these instead of its own copies saves about 100 bytes for each session.
    """

    __slots__ = ("_heap", "_numbers", "_slots")

    def __init__(self) -> None:
        self._slots: dict[int, dict[str, str]] = {}  # only slots that have ids. Each id maps to itself.
        # Each slot's number maps to itself. With int for Any, the compiled module would return a new object each time.
        self._numbers: dict[int, Any] = {}
        self._heap: list[int] = []  # the numbers of all slots, and of some that have been emptied

    def add(self, session_id: str, slot: int) -> Any:
        """File an id, and return the number of the slot."""
        members = self._slots.get(slot)
        if members is None:
            members = self._slots[slot] = {}
            self._numbers[slot] = slot
            heapq.heappush(self._heap, slot)
        members[session_id] = session_id
        return self._numbers[slot]

    def remove(self, session_id: str, slot: int) -> str | None:
        """Remove an id from a slot and return it, or return None if it is not there."""
        members = self._slots.get(slot)
        if members is None:
            return None
        removed = members.pop(session_id, None)
        if not members:
            self._drop(slot)
        elif getsizeof(members) > ID_OVERHEAD_BYTES * (len(members) + 1):
            self._slots[slot] = dict(members.items())
        return removed

    def has_slot(self, until: int | None) -> bool:
        """Return whether `pop` has a slot to look at, up to the number `until` if that is given."""
        return bool(self._heap) and (until is None or self._heap[0] <= until)

    def pop(self) -> str | None:
        """Remove an id from the first slot and return it. Returns None if that slot was empty, and is now gone.

        Thousands of empty slots can follow each other, so the caller decides how many it skips at a time.
        """
        slot = self._heap[0]
        members = self._slots.get(slot)
        if members is None:
            heapq.heappop(self._heap)
            return None
        session_id, _ = members.popitem()
        if not members:
            heapq.heappop(self._heap)
            self._drop(slot)
        return session_id

    def _drop(self, slot: int) -> None:
        del self._slots[slot]
        del self._numbers[slot]
        if len(self._heap) > 2 * len(self._slots) + EMPTY_SLOTS_MAX:
            self._heap = sorted(self._slots)
