"""A checker's verdict on a run, and the errors behind it.

A run that went badly wrong has thousands of errors, and most of them follow from a few. A checker therefore sorts its
errors into kinds, and names the kinds in order of severity. Every kind is counted in full and keeps its first examples,
so the worst error is always shown, however many lesser ones there are.

Finding no error means little unless there was something to compare. So a checker also counts its comparisons for each
kind, and `Comparisons.verdict` says "not checked" if it made none.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Final, Literal, NamedTuple

EXAMPLES_MAX = 25  # kept per kind of error; the others are only counted
COMPARED = "compared"  # the statistic with the number of comparisons
COMPARED_BY_KIND = "compared_by_kind"  # the same for each kind of error
LOOKED: Final = None  # in a `Finding`, one comparison instead of an error

Finding = tuple[str, str | None]  # a kind of error, and either one such error or `LOOKED`
Valid = bool | Literal["unknown", "not checked"]


class ErrorKind(NamedTuple):
    """One checker's errors of the same kind."""

    what: str
    total: int
    examples: list[str]  # the first EXAMPLES_MAX; each names the events it is based on


@dataclass(frozen=True, slots=True)
class Verdict:
    """The verdict of one checker.

    True            The checker found nothing wrong. `why` names the kinds of error for which it compared nothing.
    False           The guarantee was violated. `kinds` says how, most severe first.
    "unknown"       The checker could not decide, and `why` gives the reason. The run does not pass.
    "not checked"   The run had nothing for this checker to analyze, and `why` says what was missing. This is not a
                    pass either, but the verdict on the run is left to the other checkers.
    """

    valid: Valid
    checker: str
    kinds: list[ErrorKind] = field(default_factory=list)
    why: str = ""
    stats: Mapping[str, Any] = field(default_factory=dict)
    remark: str = ""  # what a reader must know about this run to interpret the verdict

    @property
    def errors(self) -> list[str]:
        """Every reason why this is not a pass: why the verdict is unknown, and the examples of all kinds."""
        return [self.why] * (self.valid == "unknown") + [text for kind in self.kinds for text in kind.examples]

    def as_dict(self) -> dict[str, Any]:
        """Return the verdict as stored in results.json. `from_dict` reads it back."""
        return {**asdict(self), "kinds": [kind._asdict() for kind in self.kinds]}

    @classmethod
    def from_dict(cls, data: Mapping[str, Any]) -> Verdict:
        """Parse the output of `as_dict`."""
        return cls(**{**data, "kinds": [ErrorKind(**kind) for kind in data["kinds"]]})


class Errors:
    """Collects errors. `kinds` lists the possible kinds, most severe first. A checker uses `Comparisons` instead."""

    def __init__(self, *kinds: str) -> None:
        self._counts = dict.fromkeys(kinds, 0)
        self._examples: dict[str, list[str]] = {what: [] for what in kinds}

    def add(self, kind: str, text: str) -> None:
        """Add one error. Raises KeyError if the checker did not name its kind."""
        self._counts[kind] += 1
        if len(self._examples[kind]) < EXAMPLES_MAX:
            self._examples[kind].append(text)

    def verdict(self, checker: str, stats: Mapping[str, Any], *, unknown: str = "", not_checked: str = "") -> Verdict:
        """Return the verdict of the checker.

        It is False if there are errors. Otherwise it is "unknown" or "not checked" if a reason for that is given, and
        True if not.
        """
        kinds = [ErrorKind(what, count, self._examples[what]) for what, count in self._counts.items() if count]
        if kinds:
            return Verdict(False, checker, kinds, unknown, stats)
        if unknown:
            return Verdict("unknown", checker, why=unknown, stats=stats)
        return Verdict("not checked" if not_checked else True, checker, why=not_checked, stats=stats)


class Comparisons(Errors):
    """Collects the errors of one checker, and counts how often it could have found one of each kind."""

    def __init__(self, *kinds: str) -> None:
        super().__init__(*kinds)
        self._compared = dict.fromkeys(kinds, 0)

    def looked_for(self, kind: str, times: int = 1) -> None:
        """Count a comparison that can reveal an error of this kind, whatever its result.

        Call this next to the comparison, after every condition that may skip it. Otherwise a dead check is counted.
        """
        self._compared[kind] += times

    def extend(self, findings: Iterable[Finding], prefix: str = "") -> None:
        """Count these comparisons, and add these errors with `prefix` before each."""
        for kind, text in findings:
            if text is LOOKED:
                self.looked_for(kind)
            else:
                self.add(kind, prefix + text)

    def verdict(self, checker: str, stats: Mapping[str, Any], *, unknown: str = "", not_checked: str = "") -> Verdict:
        """Return the verdict of the checker, with the counts among its statistics.

        It is "not checked" instead of True exactly if nothing was compared. `not_checked` says what the run lacks then.
        """
        lack = "" if any(self._compared.values()) else not_checked or "the run had nothing to compare"
        return _counted(super().verdict(checker, stats, unknown=unknown, not_checked=lack), self._compared)


def _counted(verdict: Verdict, compared: Mapping[str, int]) -> Verdict:
    """Add the counts to a verdict. A pass also names the kinds that have none."""
    stats = {**verdict.stats, COMPARED: sum(compared.values()), COMPARED_BY_KIND: dict(compared)}
    if verdict.valid is not True:
        return replace(verdict, stats=stats)
    return replace(verdict, stats=stats, why=unchecked_kinds(compared))


def unchecked_kinds(compared: Mapping[str, int]) -> str:
    """Return a phrase that names the kinds without a comparison, or an empty string if there are none."""
    questions = [f"whether {kind}" for kind, count in compared.items() if not count]
    return f"not checked {', or '.join(questions)}" if questions else ""


def joined(verdicts: Sequence[Verdict]) -> Verdict:
    """Merge several verdicts of the same checker. Comparisons add up, and other statistics come from the last one."""
    kinds: dict[str, ErrorKind] = {}
    for kind in (kind for verdict in verdicts for kind in verdict.kinds):
        _, total, examples = kinds.get(kind.what, (kind.what, 0, []))
        kinds[kind.what] = ErrorKind(kind.what, total + kind.total, (examples + kind.examples)[:EXAMPLES_MAX])
    found = [verdict.valid for verdict in verdicts]
    valid = next(valid for valid in (False, "unknown", True, "not checked") if valid in found)
    why = next((verdict.why for verdict in verdicts if verdict.valid == valid), "")
    compared: Counter[str] = Counter()
    for verdict in verdicts:
        compared.update(verdict.stats.get(COMPARED_BY_KIND, {}))
    return _counted(replace(verdicts[-1], valid=valid, kinds=list(kinds.values()), why=why), compared)


def worst(verdicts: Iterable[Valid]) -> Valid:
    """The verdict on a run: False before "unknown" before True. If nothing at all was checked, "unknown"."""
    found = set(verdicts)
    if False in found:
        return False
    return True if True in found and "unknown" not in found else "unknown"


__all__ = [
    "COMPARED",
    "COMPARED_BY_KIND",
    "EXAMPLES_MAX",
    "LOOKED",
    "Comparisons",
    "ErrorKind",
    "Errors",
    "Finding",
    "Valid",
    "Verdict",
    "joined",
    "unchecked_kinds",
    "worst",
]
