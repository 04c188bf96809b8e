"""Reads the steps of a run's opening, so that the report can draw them like the calls of its load."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from jepsen_like.history import OPENING, Event, Op

SCENE = "scene"  # the name of a step that is no call, and of the row with the steps that concern all sessions


def calls(events: Iterable[Event]) -> list[Op]:
    """Return each step about a session as an op. Its invoke has the step's `text`."""
    ops = []
    for event, step in _values(events, "step"):
        if step.get("session_id") is None:
            continue
        call = step.get("drawn_as") or {"f": SCENE, "node": None, "type": "ok", "value": None}
        began = max(0, event["time"] - step["lasted_ns"])
        op = Op(event["index"], {**event, **call, "time": began, "key": step["session_id"], "text": words_of(step)})
        op.ret = event["index"]
        op.completion = {**event, **call}
        op.type = call["type"]
        ops.append(op)
    return sorted(ops, key=lambda op: op.invoke["time"])


def common_steps(events: Iterable[Event]) -> Iterator[tuple[int, str]]:
    """Yield the time and the text of each step that concerns all sessions, such as a fault."""
    for event, step in _values(events, "step"):
        if "session_id" in step and step["session_id"] is None:
            yield event["time"], words_of(step)


def broken_trials(events: Iterable[Event]) -> Iterator[tuple[int, Mapping[str, Any]]]:
    """Yield the time and the value of each trial that a session has failed."""
    for event, trial in _values(events, "trial"):
        if trial.get("broken") and trial.get("session_id"):
            yield event["time"], trial


def words_of(step: Mapping[str, Any]) -> str:
    """Return a step without its times, which the timeline shows itself."""
    return str(step["text"]).partition(" s  ")[2]


def _values(events: Iterable[Event], f: str) -> Iterator[tuple[Event, Mapping[str, Any]]]:
    for event in events:
        if event.get("process") == OPENING and event["f"] == f and isinstance(event.get("value"), Mapping):
            yield event, event["value"]
