"""Builds short histories event by event, for the tests of the checkers."""

from typing import Any

from jepsen_like.history import Event
from tests.jepsen_like.reference import MS


def at(ms: int, kind: str, f: str, **more: Any) -> Event:
    return {
        "time": ms * MS,
        "type": kind,
        "f": f,
        "process": "observer",
        "key": None,
        "node": None,
        "value": None,
        **more,
    }


def numbered(*events: Event) -> list[Event]:
    return [event | {"index": index} for index, event in enumerate(sorted(events, key=lambda event: event["time"]))]


def linked(*events: Event) -> list[Event]:
    """Number the events, and turn each `made` from the time of a `host_made` in milliseconds into its index."""
    history = numbered(*events)
    made = {event["time"] // MS: event["index"] for event in history if event["f"] == "host_made"}
    for event in history:
        if "made" in event["value"]:
            event["value"] = event["value"] | {"made": made[event["value"]["made"]]}
    return history


def op(begin: int, end: int, kind: str, process: int, node: str = "n1", f: str = "renew", **more: Any) -> list[Event]:
    base = {"process": process, "node": node, "key": "s"}
    return [at(begin, "invoke", f, **base), at(end, kind, f, **base, **more)]
