"""Tests of the checker for the shared table."""

from typing import Any

import pytest

from jepsen_like.checkers import shared_table
from jepsen_like.checkers.shared_table import FORKED, GIVEN_TWICE, UNEXPLAINED, WENT_BACK
from jepsen_like.history import Event


def change(version: int, kind: str = "ok", **changes: str | None) -> tuple[str, str, Any, Any]:
    return "change_table", kind, {"expected_version": version, "changes": changes}, {"version": version + 1}


def read(version: int, **entries: str) -> tuple[str, str, Any, Any]:
    return "read_table", "ok", {}, {"version": version, "entries": entries}


def one_by_one(*ops: tuple[str, str, Any, Any]) -> list[Event]:
    history: list[Event] = []
    for process, (f, kind, asked, reply) in enumerate(ops):
        base = {"process": process, "f": f, "key": None, "node": "n1"}
        history.append({**base, "type": "invoke", "value": asked})
        history.append({**base, "type": kind, "value": reply if kind == "ok" else {"reason": "?"}})
    return [event | {"index": index, "time": index} for index, event in enumerate(history)]


SOUND = (read(0), change(0, a="1"), change(0, "fail", b="1"), read(1, a="1"), change(1, a=None, b="1"), read(2, b="1"))


def test_consecutive_changes_are_fine() -> None:
    verdict = shared_table.check(one_by_one(*SOUND), {}, {"n1": {"table": {"version": 2, "entries": {"b": "1"}}}})
    assert verdict.valid is True and (verdict.stats["ops"], verdict.stats["versions"]) == (6, 2)
    assert shared_table.check([], {}).valid == "not checked"


def test_a_change_of_unknown_outcome_may_have_happened() -> None:
    """Of two such changes, either one may have made the next version."""
    maybe = (change(0, "info", a="1"), change(0, "info", b="1"))
    for seen in (read(0), read(1, a="1"), read(1, b="1")):
        assert shared_table.check(one_by_one(*maybe, seen), {}).valid is True
    assert shared_table.check(one_by_one(*maybe, read(1, b="1"), read(1, a="1")), {}).valid is False


@pytest.mark.parametrize(
    ("ops", "kind"),
    [
        ((change(0, a="1"), change(0, b="2")), FORKED),
        ((change(0, a="1"), change(1, b="1"), read(2, a="1", b="1")), GIVEN_TWICE),
        ((change(0, a="1"), read(0)), WENT_BACK),
        ((change(0, a="1"), read(1)), UNEXPLAINED),
        ((read(1, a="1"),), UNEXPLAINED),
        ((change(0, "fail", a="1"), read(1, a="1")), UNEXPLAINED),
    ],
)
def test_a_broken_promise_is_found(ops: Any, kind: str) -> None:
    verdict = shared_table.check(one_by_one(*ops), {})
    assert verdict.valid is False and verdict.kinds[0].what == kind


def test_the_last_state_of_each_node_counts() -> None:
    """An acknowledged change must not be lost."""
    assert shared_table.check(one_by_one(*SOUND), {}, {"n2": {"table": {"version": 2, "entries": {}}}}).valid is False
