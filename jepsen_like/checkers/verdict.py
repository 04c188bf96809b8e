"""A checker's verdict on a run, and the errors behind it.

A run that went badly wrong has thousands of errors, and most of them follow from a few. A checker therefore sorts its
errors into kinds, and names the kinds in order of severity. Every kind is counted in full and keeps its first examples,
so the worst error is always shown, however many lesser ones there are.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Literal, NamedTuple

EXAMPLES_MAX = 25  # kept per kind of error; the others are only counted

Valid = bool | Literal["unknown", "not checked"]


class ErrorKind(NamedTuple):
    """One checker's errors of the same kind."""

    what: str
    total: int
    examples: list[str]  # the first EXAMPLES_MAX; each names the events it is based on


@dataclass(frozen=True, slots=True)
class Verdict:
    """The verdict of one checker.

    True            The checker ran and found nothing wrong.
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
    """Collects the errors of one checker. `kinds` lists the possible kinds, most severe first."""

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


def joined(verdicts: Sequence[Verdict]) -> Verdict:
    """Merge several verdicts of the same checker. The statistics come from the last one."""
    kinds: dict[str, ErrorKind] = {}
    for kind in (kind for verdict in verdicts for kind in verdict.kinds):
        _, total, examples = kinds.get(kind.what, (kind.what, 0, []))
        kinds[kind.what] = ErrorKind(kind.what, total + kind.total, (examples + kind.examples)[:EXAMPLES_MAX])
    found = [verdict.valid for verdict in verdicts]
    valid = next(valid for valid in (False, "unknown", True, "not checked") if valid in found)
    why = next((verdict.why for verdict in verdicts if verdict.valid == valid), "")
    return replace(verdicts[-1], valid=valid, kinds=list(kinds.values()), why=why)


def worst(verdicts: Iterable[Valid]) -> Valid:
    """The verdict on a run: False before "unknown" before True. If nothing at all was checked, "unknown"."""
    found = set(verdicts)
    if False in found:
        return False
    return True if True in found and "unknown" not in found else "unknown"


__all__ = ["EXAMPLES_MAX", "ErrorKind", "Errors", "Valid", "Verdict", "joined", "worst"]
