"""Who owned a session when, according to a history: plain data for the page that draws it.

The page has a lane for each session, with four kinds of items:

    own   What the register returned. A segment starts at the first response with an owner, epoch and state. It is
          confirmed until the last request with the same response. After that it is unconfirmed, until the first
          response that showed something else.
    ops   Every op: when it was invoked, what it was, how it ended, and what it showed.
    data  The data path: which node acted for the session. A simulation knows exact intervals. Elsewhere a node was seen
          at single moments, which are joined while no more than SIGHT_GAP_NS lies between them.
    bad   Anomalies that a checker found, at the time of the events that it names. Two owners stand out.

The sessions of the opening come last, unless they have anomalies.

Times are microseconds since the run began. The constants below bound all sizes, and `notes` says what was left out.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import Any

from jepsen_like.checkers import dual_owner
from jepsen_like.history import Op
from jepsen_like.report import opening
from jepsen_like.report.material import Material, natural
from jepsen_like.report.places import Places

LANES_MAX = 1_000
OPS_MAX = 60_000
BARS_MAX = 15_000
FAULTS_MAX = 2_000
BAD_MAX = 1_000
TEXT_MAX = 300  # This many characters of an error or a detail are shown.
SIGHT_GAP_NS = 1_000_000_000
OPEN = -1  # the duration of an op that never completed


class Names:
    """Interns strings, so that the page contains each one only once."""

    def __init__(self, texts: Iterable[str] = ()) -> None:
        self.texts = list(texts)
        self._numbers = {text: number for number, text in enumerate(self.texts)}

    def number(self, text: Any) -> int:
        """Return the string's index, adding it if it is new. Returns -1 for None."""
        if text is None:
            return -1
        text = str(text)
        if text not in self._numbers:
            self._numbers[text] = len(self.texts)
            self.texts.append(text)
        return self._numbers[text]


def us(time_ns: int) -> int:
    """Return nanoseconds as microseconds."""
    return time_ns // 1_000


class Timeline:
    """Builds the data for the page of one run."""

    def __init__(self, material: Material) -> None:
        self.material = material
        self.nodes = Names(material.nodes)
        self.kinds = Names(sorted({fault.kind for fault in material.faults}))  # as in the plots
        self.fs = Names()
        self.reasons = Names()
        self.states = Names()
        self.checkers = Names()
        self.notes = list(material.missing)
        self.places = Places(material.events)
        self.opening = opening.calls(material.events)
        self.ops = [*self.opening, *material.ops]

    def data(self) -> dict[str, Any]:
        """Return the data that the page embeds."""
        bad = self._bad()
        sights = _sights(self.material)
        by_key: dict[str, list[Op]] = {}
        for op in self._kept_ops(bad):
            by_key.setdefault(str(op.key), []).append(op)
        owners = self._owners()
        keys = self._kept_keys(set(by_key) | set(sights) | set(bad) | set(owners), bad)
        data = self._bars({key: sights.get(key, []) for key in keys})
        lanes = [
            {
                "id": key,
                "own": owners.get(key, []),
                "ops": [self._op(op) for op in by_key.get(key, ())],
                "data": data[key],
                "bad": bad.get(key, []),
            }
            for key in keys
        ]
        return {
            "name": self.material.name,
            "valid": self.material.valid,
            "end": max(us(self.material.end_ns), 1),
            "faults": self._faults() + self._common_steps(),
            "leaders": self._leaders(),
            "lanes": lanes,
            "nodes": self.nodes.texts,
            "kinds": self.kinds.texts,
            "fs": self.fs.texts,
            "reasons": self.reasons.texts,
            "states": self.states.texts,
            "checkers": self.checkers.texts,
            "notes": self.notes,
        }

    # -- what is kept --------------------------------------------------------------------------------------------------

    def _kept_ops(self, bad: Mapping[str, Any]) -> list[Op]:
        """The ops that are drawn: all of them, or OPS_MAX if there are more.

        Ops of sessions with anomalies come first, then changes and failures, then successful reads and
        renewals. If a group does not fit as a whole, its ops are picked evenly from the whole run.
        """
        ops = [op for op in self.ops if op.key is not None]
        if len(ops) <= OPS_MAX:
            return ops
        self.notes.append(f"{len(ops) - OPS_MAX} of {len(ops)} ops are not drawn: successful reads and renewals first")
        ranks: tuple[list[int], list[int], list[int]] = ([], [], [])
        for place, op in enumerate(ops):
            is_plain = op.type == "ok" and (op.is_read or op.f == "renew")
            ranks[0 if op.key in bad else 1 + is_plain].append(place)
        kept: list[int] = []
        for rank in ranks:
            kept += evenly(rank, OPS_MAX - len(kept))
        return [ops[place] for place in sorted(kept)]

    def _kept_keys(self, keys: set[str], bad: Mapping[str, Any]) -> list[str]:
        last = {op.key for op in self.opening} - bad.keys()
        ordered = sorted(keys, key=lambda key: (key in last, natural(key)))
        if len(ordered) > LANES_MAX:
            self.notes.append(f"{len(ordered) - LANES_MAX} of {len(ordered)} sessions have no lane")
        kept = set(sorted(ordered, key=lambda key: key not in bad)[:LANES_MAX])
        return [key for key in ordered if key in kept]

    # -- rows ----------------------------------------------------------------------------------------------------------

    def _op(self, op: Op) -> list[Any]:
        """[begin, duration, f, outcome, node, reason, version, owner, epoch, event], and in the opening its text"""
        begin = us(int(op.invoke["time"]))
        lasted = OPEN if op.completion is None else us(int(op.completion["time"])) - begin
        shown: Mapping[str, Any] = op.session or {}
        return [
            begin,
            lasted,
            self.fs.number(op.f),
            ("ok", "fail", "info").index(op.type),
            self.nodes.number(op.node),
            self.reasons.number(op.reason),
            _number(shown.get("state_version")),
            self.nodes.number(shown.get("owner")),
            _number(shown.get("epoch")),
            op.index,
            *([_text(op.invoke["text"])] if "text" in op.invoke else []),
        ]

    def _owners(self) -> dict[str, list[list[int]]]:
        """By session: [from, known until, to, owner, epoch, state, first version, last version]"""
        lanes: dict[str, list[list[int]]] = {}
        answers = [op for op in self.ops if op.ret is not None and op.key is not None and op.session]
        for op in sorted(answers, key=lambda op: op.ret or 0):
            assert op.completion is not None and op.session is not None
            row = [
                us(int(op.completion["time"])),
                us(int(op.invoke["time"])),
                us(self.material.end_ns),
                self.nodes.number(op.session.get("owner")),
                _number(op.session.get("epoch")),
                self.states.number(op.session.get("state")),
                _number(op.session.get("state_version")),
                _number(op.session.get("state_version")),
            ]
            _show(lanes.setdefault(str(op.key), []), row)
        for lane in lanes.values():
            for segment in lane:
                segment[1] = max(segment[0], segment[1])
        return lanes

    def _bars(self, sights: Mapping[str, Sequence[dual_owner.Sighting]]) -> dict[str, list[list[int]]]:
        """By session: [begin, end, node, epoch, number of sightings, 1 if exact]"""
        lanes: dict[str, list[list[int]]] = {}
        left = BARS_MAX
        total = 0
        for key, its_sights in sights.items():
            bars = [
                [us(begin), us(end), self.nodes.number(node), _number(epoch), count, int(is_exact)]
                for begin, end, node, epoch, count, is_exact in joined(its_sights)
            ]
            total += len(bars)
            lanes[key] = bars[:left]
            left -= len(lanes[key])
        if total > BARS_MAX:
            self.notes.append(f"{total - BARS_MAX} of {total} bars of the data path are not drawn")
        return lanes

    def _faults(self) -> list[list[Any]]:
        """[kind, begin, end, nodes, detail, 1 if it was never healed]"""
        details = {
            (str(event["value"].get("kind")), event["time"]): event["value"].get("detail")
            for event in self.material.events
            if event["f"] == "fault" and isinstance(event.get("value"), Mapping)
        }
        found = self.material.faults
        if len(found) > FAULTS_MAX:
            self.notes.append(f"{len(found) - FAULTS_MAX} of {len(found)} faults are not drawn")
        return [
            [
                self.kinds.number(fault.kind),
                us(fault.begin),
                us(self.material.end_ns if fault.end is None else fault.end),
                fault.sides or " ".join(fault.nodes),
                _text(details.get((fault.kind, fault.begin))),
                int(fault.end is None),
            ]
            for fault in found[:FAULTS_MAX]
        ]

    def _common_steps(self) -> list[list[Any]]:
        """The opening's faults and procedures, as rows of `_faults`. Only their moments are known."""
        steps = islice(opening.common_steps(self.material.events), FAULTS_MAX)
        return [[self.kinds.number(opening.SCENE), us(time), us(time), "", _text(text), 0] for time, text in steps]

    def _leaders(self) -> list[list[int]]:
        """[begin, end, node, term]: while a node reported being leader."""
        found: list[list[int]] = []
        open_terms: dict[str, list[int]] = {}
        for event in self.material.events:
            value = event.get("value")
            if event["f"] != "role" or not isinstance(value, Mapping):
                continue
            node = str(event.get("node"))
            now = us(int(event["time"]))
            if node in open_terms:
                open_terms.pop(node)[1] = now
            if value.get("role") == "leader":
                row = [now, us(self.material.end_ns), self.nodes.number(node), _number(value.get("term"))]
                open_terms[node] = row
                found.append(row)
        return found[-FAULTS_MAX:]

    def _bad(self) -> dict[str, list[list[Any]]]:
        """By session: [begin, end, checker, text, 1 for dual ownership, both owners if a simulation names them]"""
        lanes: dict[str, list[list[Any]]] = {}
        count = 0
        for checker, error in _objections(self.material):
            place = self.places.find(error)
            if place is None:
                continue
            count += 1
            if count <= BAD_MAX:
                owners = [self.nodes.number(node) for node in self.places.owners_in(error, self.nodes.texts)]
                two = int(checker == dual_owner.NAME or bool(owners))
                text = _text(self.places.worded(error).partition("\n")[0])
                row = [us(place.begin), us(place.end), self.checkers.number(checker), text, two, owners]
                lanes.setdefault(place.key, []).append(row)
        if count > BAD_MAX:
            self.notes.append(f"{count - BAD_MAX} of {count} errors are not marked")
        return lanes


def evenly(places: Sequence[int], most: int) -> list[int]:
    """Return at most `most` of the places, sampled evenly."""
    if len(places) <= most:
        return list(places)
    return [places[number * len(places) // most] for number in range(most)]


def _objections(material: Material) -> Iterable[tuple[str, str]]:
    """Yield each error with its checker. If no checker looked for two owners, this runs that check."""
    for check in material.checks:
        for error in check.errors:
            yield check.checker, error
    if all(check.checker != dual_owner.NAME for check in material.checks):
        try:
            verdict = dual_owner.check(material.events, material.test)
        except Exception:  # a malformed history, which the checkers' verdict reports
            return
        for error in verdict.errors if verdict.valid is False else ():
            yield dual_owner.NAME, error


def _sights(material: Material) -> dict[str, list[dual_owner.Sighting]]:
    """Return who acted for each session, in time order. Empty if the history is malformed."""
    usable = [event for event in material.events if event.get("key") is not None and event.get("node") is not None]
    try:
        sights = dual_owner.gather(usable, 0)
        return {str(key): sorted(found, key=lambda sight: sight.begin) for key, found in sights.items()}
    except KeyError, TypeError, AttributeError, ValueError:
        return {}


def joined(sights: Iterable[dual_owner.Sighting]) -> list[tuple[int, int, str, int | None, int, bool]]:
    """Return bars as (begin, end, node, epoch, count, is exact). Each joins what was seen of one node under one epoch.

    A node that was seen once acted at some moment between the request and the response. A bar of several such moments
    therefore runs only from the end of the first to the start of the last, when the node definitely acted.
    """
    bars: list[tuple[int, int, str, int | None, int, bool]] = []
    running: dict[tuple[str, int | None], list[dual_owner.Sighting]] = {}

    def close(found: Sequence[dual_owner.Sighting]) -> None:
        first = found[0]
        last = found[-1]
        begin, end = (first.end, last.begin) if first.end < last.begin else (first.begin, first.begin)
        bars.append((begin, end, first.node, first.epoch, len(found), False))

    for sight in sights:
        if sight.is_exact:
            bars.append((sight.begin, sight.end, sight.node, sight.epoch, 1, True))
            continue
        found = running.setdefault((sight.node, sight.epoch), [])
        if found and sight.begin - found[-1].end > SIGHT_GAP_NS:
            close(found)
            found.clear()
        found.append(sight)
    for found in running.values():
        close(found)
    return sorted(bars, key=lambda bar: (bar[0], bar[1]))


def _show(lane: list[list[int]], row: list[int]) -> None:
    """Add one more answer to a lane. It extends the last segment, begins a new one, or is older than what is known."""
    if not lane or row[6] > lane[-1][7]:
        if lane and lane[-1][3:6] == row[3:6]:
            lane[-1][1] = max(lane[-1][1], row[1])
            lane[-1][7] = row[7]
            return
        if lane:
            lane[-1][2] = row[0]
            lane[-1][1] = min(lane[-1][1], row[0])
        lane.append(row)
    elif row[6] == lane[-1][7] and row[3:6] == lane[-1][3:6]:
        lane[-1][1] = max(lane[-1][1], row[1])


def _number(value: Any) -> int:
    return value if type(value) is int else -1


def _text(value: Any) -> str:
    text = "" if value is None else value if isinstance(value, str) else json.dumps(value, default=str)
    return text if len(text) <= TEXT_MAX else text[: TEXT_MAX - 1] + "\N{HORIZONTAL ELLIPSIS}"


def build(material: Material) -> dict[str, Any]:
    """Return the data for the page of a run."""
    return Timeline(material).data()


__all__ = ["LANES_MAX", "OPS_MAX", "Timeline", "build", "evenly", "joined", "us"]
