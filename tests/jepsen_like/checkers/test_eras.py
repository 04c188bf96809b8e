"""Tests of how the checkers judge a run in which a cluster was restored."""

from collections.abc import Callable, Mapping
from typing import Any

import pytest

from jepsen_like.checkers import eras
from jepsen_like.checkers.compose import check_all
from jepsen_like.checkers.eras import FORGOTTEN, NOT_ABOVE, NOT_SAVED, REVIVED, SKIPPED
from jepsen_like.history import Event
from tests.jepsen_like import reference
from tests.jepsen_like.reference import TEST


def restored(seed: int = 1) -> reference.Run:
    """A run in which one cluster is lost, and another one starts with its sessions."""
    world = reference.World(seed, processes=6, sessions=3)
    world.run(100)
    world.restore()
    return world.run(100)


@pytest.mark.parametrize("seed", range(10))
def test_each_cluster_is_judged_separately(seed: int) -> None:
    """The first one has left no audit trail, and the versions of the second one have nothing to do with it."""
    run = restored(seed)
    verdicts = check_all(run.history, TEST, run.finals)
    assert {name: v.errors for name, v in verdicts.items() if v.valid not in (True, "not checked")} == {}
    assert verdicts["eras"].stats["eras"] == 2 and verdicts["acknowledged"].stats["ok"] > 0


def test_a_node_of_the_old_cluster_belongs_to_it_until_its_directory_is_emptied() -> None:
    """What it reports in the meantime is stale, which is not an error."""
    run = restored()
    place = next(place for place, event in enumerate(run.history) if event["f"] == "restore")
    run.history[place]["value"]["former"] = ["n9"]
    old = {**run.history[0], "f": "packet", "process": "dataplane", "node": "n9", "key": "old", "value": {"epoch": 1}}
    emptied, returned = {**old, "f": "emptied", "value": None}, {**old, "f": "returned", "value": 0}
    for later, errors in ((old, 0), (emptied, 0), (returned, 0), (old, 0), (emptied, 0), (old, 1)):
        place += 1
        run.history.insert(place, later)
        assert len(eras.check(run.history, TEST, run.finals).errors) == errors


def cursor_ahead(history: list[Event], value: dict[str, Any]) -> None:
    value["event_seq"] = value["last_event"] + 1


def lower_number(history: list[Event], value: Mapping[str, Any]) -> None:
    reply = [event for event in history if event["type"] == "ok" and event["f"] == "get" and event["value"]]
    reply[-1]["value"] = {**reply[-1]["value"], "epoch": 1}


def lost_session(history: list[Event], value: Mapping[str, Any]) -> None:
    value["sessions"].pop()


def other_owner(history: list[Event], value: Mapping[str, Any]) -> None:
    value["sessions"][0]["owner"] = "n9"


def old_backup(history: list[Event], value: Mapping[str, Any]) -> None:
    value["saved"]["sessions"][0]["state_version"] -= 1


def revived_session(history: list[Event], value: Mapping[str, Any]) -> None:
    value["saved"]["sessions"][0]["state"] = "TERMINATED"
    value["sessions"][0]["state"] = "RECOVERING"


@pytest.mark.parametrize(
    ("spoil", "kind"),
    [
        (lower_number, NOT_ABOVE),
        (cursor_ahead, SKIPPED),
        (lost_session, FORGOTTEN),
        (other_owner, FORGOTTEN),
        (old_backup, NOT_SAVED),
        (revived_session, REVIVED),
    ],
)
def test_what_a_restore_must_not_do_is_found(spoil: Callable[..., None], kind: str) -> None:
    """Each of these errors is of one kind."""
    run = restored()
    restore = next(event for event in run.history if event["f"] == "restore")
    spoil(run.history, restore["value"])
    assert {found.what for found in eras.check(run.history, TEST, run.finals).kinds} == {kind}


def test_without_a_restore_there_is_nothing_to_compare() -> None:
    """The run has one era."""
    run = reference.run(1)
    assert eras.check(run.history, TEST, run.finals).valid == "not checked"
