"""Defects in what a call carries from one attempt to the next. They show only if the session changes in between."""

from typing import Any

from jepsen_like.sim.patching import Defect, attribute, edit
from raftstore.node.calls.fetch import Fetch
from raftstore.node.handles.ending import End
from raftstore.node.handles.reconnect import Reconnect


def _verifies_anew(original: Any) -> Any:
    def check(self: Any, record: Any) -> None:
        if self._was_fresh and record is not None:
            self._verified = self._verified._replace(created_at_ms=record.created_at_ms)
        original(self, record)

    return check


def _forgets(*names: str) -> Any:
    """Return a wrapper that clears these attributes of a call after each of its attempts."""

    def wrap(original: Any) -> Any:
        def attempt(self: Any) -> Any:
            try:
                return (yield from original(self))
            finally:
                for name in names:
                    setattr(self, name, None)

        return attempt

    return wrap


NEXT_ATTEMPT_MUTANTS: dict[str, Defect] = {
    "earlier-last-value-stored": Defect(
        "A call that asks again stores the last value of its first release over a later save.",
        "handle_values",
        edit(Fetch._last_value_of, " and self._release.version == version", ""),
    ),
    "earlier-last-value-outlives-its-owner": Defect(
        "A call that loses the owner stores the last value of an earlier release over a later save.",
        "handle_values",
        edit(
            Fetch.in_hand,
            "self._last_value_of(record.state_version)",
            "self._release and self._release.last_value",
        ),
    ),
    "next-take-enters-a-later-life": Defect(
        "A reconnect compares the session's life only before its first attempt.",
        "host_rules",
        attribute(Reconnect, "check", _verifies_anew),
    ),
    "next-end-hits-a-later-life": Defect(
        "`end` chooses the life anew in each attempt.",
        "ends",
        attribute(End, "attempt", _forgets("_has_read", "_created_at_ms")),
    ),
    "next-take-forgets-its-race": Defect(
        "A reconnect overlooks a proof that was spent between two of its attempts.",
        "races",
        attribute(Reconnect, "attempt", _forgets("_seen", "_checked_index")),
    ),
}
