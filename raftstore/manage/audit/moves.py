"""Finds the last few moves of a session in the audit trail of one node, for `raftstore session explain`.

The node's state says at which log index the session got its owner. The search goes back from that entry, first through
the events in the node's memory, because the files lag behind, and then through its files. Each transition raises the
session's version by one, so the search notices a missing event, and stops there instead of guessing.

A client that follows a drain's notice moves as in any roam, so only the events of its node tell of the drain.
"""

import asyncio
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from operator import itemgetter
from typing import NamedTuple

from raftstore.audit.backwards import SearchLimitError, events_back_from
from raftstore.audit.lines import Line
from raftstore.audit.search import OWNER_EVENTS
from raftstore.client import Forbidden, NoAnswer
from raftstore.errors import RaftstoreError
from raftstore.manage.audit.trails import open_trails, problem_in_words
from raftstore.manage.cluster import Cluster
from raftstore.manage.errors import ProcedureError
from raftstore.ownership.previous_owner import previous_owner_in

MOVES_SHOWN_MAX = 5  # `session explain` shows this many moves. `audit tail --session` has all of them.
NEWEST_EVENTS_MAX = 1_024  # `session explain` reads this many events from memory, because the files lag behind.

_DRAIN_EVENTS = ("NodeDraining", "NodeUndrained", "NodeJoined")  # The first begins a drain, and the others end it.


class Move(NamedTuple):
    """One change of a session's owner."""

    event: Line
    before: Line | None  # the session's previous transition, if the search has found it
    follows_drain: bool = False  # whether the search has found that the previous owner was draining

    @property
    def previous_owner(self) -> str | None:
        """The node that the session has left. Below protocol level 6, only the previous transition may tell."""
        return previous_owner_in(self.event) if self.before is None else str(self.before["owner"])

    @property
    def reason(self) -> str:
        """The code for why it moved. A transfer has that of its freeze, such as DRAIN or MIGRATION."""
        if self.event["event"] == "Revived":
            return "NEW_LOGIN"
        if self.event["op"] == "transfer" and self.before is not None and self.before["event"] == "Frozen":
            return str(self.before["reason"])
        return str(self.event["reason"])


@dataclass
class Moves:
    """What one node's trail says about the owners of a session."""

    last: list[Move] = field(default_factory=list)  # oldest first
    owned_since_ms: int | None = None  # as Unix time
    lacking: str | None = None  # a sentence that says which moves may be missing, and why


def last_moves(cluster: Cluster, node_id: str, session_id: str, since_index: int) -> Moves:
    """Return the moves up to the one at `since_index`. Whatever keeps the search from finding them is in the result."""
    transitions: list[Line] = []  # newest first: those that set an owner, each followed by the one before it
    drains: list[Line] = []
    lacking: str | None = f"The audit trail of {node_id} lacks those events. Try another node with --node."
    try:
        with closing(_events(cluster.at(node_id), session_id, since_index)) as events:
            if _collect(_unbroken(_set_aside(events, drains), since_index), transitions):
                lacking = None
    except SearchLimitError:
        lacking = "The search has reached its limit. `raftstore audit tail --session` reads the whole trail."
    except Forbidden as refusal:
        lacking = f"You may not read the audit trail of {node_id}: {problem_in_words(refusal).rstrip('.')}."
    except (RaftstoreError, OSError) as problem:
        lacking = f"The audit trail of {node_id} cannot be read: {problem_in_words(problem).rstrip('.')}."
    if not transitions:
        return Moves(lacking=f"Its moves are unknown. {lacking}")
    moves = [_with_drain(move, drains) for move in _moves_in(transitions)[:MOVES_SHOWN_MAX]]
    return Moves(moves[::-1], transitions[0]["wall_ms"], lacking and f"Earlier moves are unknown. {lacking}")


def _set_aside(events: Iterable[Line], drains: list[Line]) -> Iterator[Line]:
    """Yield the session's events, and add those that begin or end a drain to `drains`."""
    for event in events:
        if event["event"] in _DRAIN_EVENTS:
            drains.append(event)
        else:
            yield event


def _with_drain(move: Move, drains: list[Line]) -> Move:
    earlier = (one for one in drains if one["node"] == move.previous_owner and one["number"] < move.event["number"])
    last = max(earlier, key=itemgetter("number"), default=None)
    return move._replace(follows_drain=last is not None and last["event"] == "NodeDraining")


def _collect(transitions: Iterable[Line], kept: list[Line]) -> bool:
    """Keep the transitions that tell of moves. Returns whether the search ended because it has all that it needs."""
    moves = 0
    for event in transitions:
        follows_owner_event = bool(kept) and kept[-1]["event"] in OWNER_EVENTS
        moves += follows_owner_event and kept[-1]["owner"] != event["owner"]
        if follows_owner_event or event["event"] in OWNER_EVENTS:
            kept.append(event)
        if moves == MOVES_SHOWN_MAX or event["event"] == "SessionCreated":
            return True
    return False


def _moves_in(transitions: list[Line]) -> list[Move]:
    found = map(Move, transitions, [*transitions[1:], None], strict=True)
    return [move for move in found if _is_move(move)]


def _is_move(move: Move) -> bool:
    if move.event["event"] == "Revived":
        return move.previous_owner not in (None, move.event["owner"])
    return bool(move.event["event"] == "OwnerChanged")


def _unbroken(events: Iterable[Line], since_index: int) -> Iterator[Line]:
    """Yield the transition that set the owner at that index, and those before it until one is missing."""
    version = None
    for event in events:
        if event["event"] == "Refused" or type(event["state_version"]) is not int:
            continue
        if version is None:
            if event["index"] != since_index:
                return
            if event["event"] not in OWNER_EVENTS:
                continue
        elif event["state_version"] >= version:  # It is both in memory and in the files.
            continue
        elif event["state_version"] != version - 1:
            return
        version = event["state_version"]
        yield event


def _events(node: Cluster, session_id: str, index: int) -> Generator[Line]:
    """Yield the events of the session and of drains up to that index, newest first. Files are opened only if needed."""
    for event in reversed(asyncio.run(_newest_events(node))):
        if event["index"] <= index and (event.get("session_id") == session_id or event["event"] in _DRAIN_EVENTS):
            yield event
    with open_trails(node, through_api=True) as trails:
        if not trails.found:
            raise ProcedureError(" ".join(trails.absent.values()))
        yield from events_back_from(trails.found[0], session_id, index, _DRAIN_EVENTS)


async def _newest_events(node: Cluster) -> list[Line]:
    events: list[Line] = []
    async with node.client(node.nodes[0]) as client:
        after = max(0, (await client.status())["event_seq"] - NEWEST_EVENTS_MAX)
        with suppress(NoAnswer):  # The files may still have them.
            async for event in client.events(after, follow=False):
                events.append(event)
    return events
