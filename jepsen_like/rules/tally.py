"""Counts each rule's trials in a history, and turns them into a verdict and a table.

The opening writes these events, as the process "opening":

    plan    `scenes` has the rules of each scene that is due. `left_out` says why each other rule is not tried.
    step    A call with its answer, or a fault, in `text`. The report also reads `session_id`, `lasted_ns`, `call`.
    trial   One occasion on which `rule` could have failed. If it did, `broken` says how, and `steps` led to it.
    scene   A `scene` is over. If it has never produced its situation, `missed` says why.

Only the opening can show that a rule held, because only it knows that the rule had an occasion. The checkers of the
random faults can break a rule too.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from jepsen_like.checkers.verdict import COMPARED, EXAMPLES_MAX, ErrorKind, Valid, Verdict
from jepsen_like.history import OPENING, Event
from jepsen_like.rules.rule import Finding, Rule

NAME = "rules"
PROCESS = OPENING
NO_OPENING = "this run had no opening"
UNFINISHED = "the opening ended before it"
NO_OCCASION = "the opening gave it no occasion"

Result = Literal["held", "BROKEN", "unknown", "not checked"]
_VALID: dict[Result, Valid] = {"BROKEN": False, "unknown": "unknown", "held": True, "not checked": "not checked"}


class Row(NamedTuple):
    """What became of one rule in a run."""

    name: str
    text: str
    tried: int
    result: Result
    why: str = ""  # the reason for "unknown" or "not checked", or the checkers that found it broken


def verdict(
    history: Iterable[Event], rules: Sequence[Rule], findings: Sequence[Finding], others: Iterable[Verdict]
) -> Verdict:
    """Judge the rules by the opening's trials and by the `others` verdicts of the run. `rows_of` returns its table."""
    opening = _Opening(event for event in history if event["process"] == PROCESS)
    accusers = _accusers(findings, others)
    rows = [opening.row(rule, accusers.get(rule, [])) for rule in rules]
    results = {row.result for row in rows}
    valid = next(valid for result, valid in _VALID.items() if result in results)
    kinds = [
        ErrorKind(_kind_of(rule), len(failures), failures[:EXAMPLES_MAX])
        for rule in rules
        if (failures := opening.failures.get(rule.name))
    ]
    stats = {COMPARED: opening.trials.total(), NAME: [row._asdict() for row in rows]}
    return Verdict(valid, NAME, kinds, _why(valid, rows), stats)


def _kind_of(rule: Rule) -> str:
    return f"broken rule: {rule.text}"


def failure_of(trial: Mapping[str, Any]) -> str:
    """Return the error for a broken trial: how the rule was broken, and then one line for each step."""
    return "\n".join([trial["broken"], *trial["steps"]])


def rule_of(checker: str, kind: str, rules: Sequence[Rule], findings: Sequence[Finding]) -> Rule | None:
    """Return the rule that an error of this kind breaks, if any."""
    if checker == NAME:
        return next((rule for rule in rules if _kind_of(rule) == kind), None)
    by_kind = {finding.kind: finding.rule for finding in findings if finding.checker == checker}
    return by_kind.get(kind) or by_kind.get(None)


def _why(valid: Valid, rows: Sequence[Row]) -> str:
    if valid == "not checked":
        return rows[0].why
    names = ", ".join(row.name for row in rows if _VALID[row.result] == valid)
    return "" if valid is True else names if valid is False else f"these rules had no occasion: {names}"


class _Opening:
    """What the events of an opening say about the rules."""

    def __init__(self, events: Iterable[Event]) -> None:
        self.trials: Counter[str] = Counter()
        self.failures: dict[str, list[str]] = {}
        self._left_out: Mapping[str, str] | None = None
        self._scenes: Mapping[str, Sequence[str]] = {}
        self._missed: dict[str, str] = {}  # by scene; empty if it has produced its situation
        for event in events:
            self._read(event["f"], event["value"])

    def _read(self, f: str, value: Mapping[str, Any]) -> None:
        if f == "plan":
            self._scenes = value["scenes"]
            self._left_out = value["left_out"]
        elif f == "trial":
            self.trials[value["rule"]] += 1
            if value["broken"]:
                self.failures.setdefault(value["rule"], []).append(failure_of(value))
        elif f == "scene":
            self._missed[value["scene"]] = value["missed"]

    def row(self, rule: Rule, accusers: Sequence[str]) -> Row:
        tried = self.trials[rule.name]
        left_out = NO_OPENING if self._left_out is None else self._left_out.get(rule.name)
        if accusers:
            return Row(*rule, tried, "BROKEN", f"found by {', '.join(accusers)}")
        if rule.name in self.failures:
            return Row(*rule, tried, "BROKEN")
        if left_out:
            return Row(*rule, tried, "not checked", left_out)
        for scene, rules in self._scenes.items():
            if rule.name in rules and (missed := self._missed.get(scene, UNFINISHED)):
                return Row(*rule, tried, "unknown", f"the scene {scene} missed: {missed}")
        return Row(*rule, tried, "held") if tried else Row(*rule, tried, "unknown", NO_OCCASION)


def _accusers(findings: Sequence[Finding], verdicts: Iterable[Verdict]) -> dict[Rule, list[str]]:
    """Return the checkers that have found each rule broken."""
    accusers: dict[Rule, list[str]] = {}
    for one in verdicts:
        broken = {rule_of(one.checker, kind.what, (), findings) for kind in one.kinds}
        for rule in filter(None, broken):
            accusers.setdefault(rule, []).append(one.checker)
    return accusers


def rows_of(judged: Verdict) -> list[Row]:
    """Return the table in a result of `verdict`."""
    return [Row(**row) for row in judged.stats[NAME]]


def lines(rows: Sequence[Row]) -> Iterator[str]:
    """Yield the table as text. If no rule was tried, one line replaces the rows that would all say the same."""
    unchecked = [row for row in rows if row.result == "not checked"]
    if not any(row.tried for row in rows) and len({row.why for row in unchecked}) == 1:
        yield f"The rules were not tried one by one: {unchecked[0].why}."
        rows = [row for row in rows if row not in unchecked]
    if not rows:
        return
    name_width = max(len(name) for name in ("RULE", *(row.name for row in rows)))
    text_width = max(len(row.text) for row in rows)
    yield f"{'RULE':{name_width}}  {'WHAT IT SAYS':{text_width}}  TRIED  RESULT"
    for row in rows:
        result = f"{row.result}: {row.why}" if row.why else row.result
        yield f"{row.name:{name_width}}  {row.text:{text_width}}  {row.tried:5}  {result}"
