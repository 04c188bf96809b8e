"""Steps, and the record of their results. All three scripts share one record, in build/checks:

    STEP/        the files that the step has made
    STEP.log     its output
    STEP.json    its result, its time, and a hash of its inputs

A step's result is deleted before it starts. So whatever ends a run, a step counts as passed only if it has run to its
end, with the inputs that it has now.
"""

import hashlib
import json
import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from checks.source import Source

PASSED = "passed"
STEP_MAX_S = 3 * 3600


@dataclass(frozen=True)
class Step:
    """A Bash script that ends at its first error.

    It starts in an empty temporary folder outside the checkout. `$source` is the copy of the project that it checks.
    `$out` is the folder for the files that it keeps, and `$kept/NAME` is that of another step.
    """

    name: str
    purpose: str
    script: str
    needs: Sequence[str] = ()  # the earlier steps whose files it uses
    checks: Sequence[Callable[[], str | None]] = ()  # Each returns why this machine cannot run the step, or None.
    ignores: Sequence[str] = ()  # Its result depends on all files but these. If in doubt, do not list a file.
    is_per_commit: bool = False  # Its result counts for one commit only.
    is_reproducible: bool = False  # Running it again makes equivalent files, and so voids no other step's result.
    shares_machine: bool = False  # It needs no real clock, so it may run beside another such step.
    timeout_s: float = STEP_MAX_S  # If it takes longer, it is stopped, and has failed.


@dataclass(frozen=True)
class Result:
    outcome: str
    seconds: float | None = None


class Record:
    """The files and the results of these steps, as far as they apply to this source."""

    def __init__(self, source: Source, steps: Sequence[Step]) -> None:
        self.source = source
        self.steps = steps
        self.folder = source.project / "build" / "checks"
        self._inputs: dict[str, str] = {}
        for step in steps:
            self._inputs[step.name] = self._hash_inputs(step)

    def _hash_inputs(self, step: Step) -> str:
        inputs = {
            "script": step.script,
            "python": sys.version,
            "folder": str(self.folder),  # A copied virtual environment would still run the original's code.
            "files": self.source.listing(step.ignores),
            "commit": self.source.commit if step.is_per_commit else None,
            "needs": [self._inputs[name] for name in step.needs],
        }
        return hashlib.sha256(json.dumps(inputs).encode()).hexdigest()

    def log(self, name: str) -> Path:
        return self.folder / f"{name}.log"

    def products(self, name: str) -> list[Path]:
        """Return the step's files that are part of a release."""
        return list((self.folder / name).glob("dist/*"))

    def result(self, name: str) -> Result:
        try:
            stored = json.loads((self.folder / f"{name}.json").read_text())
        except FileNotFoundError, json.JSONDecodeError:  # A run may have been killed while it wrote the file.
            return Result("not run")
        if stored.pop("inputs") != self._inputs[name]:
            return Result("not run since its inputs changed")
        return Result(**stored)

    def has_passed(self, name: str) -> bool:
        return self.result(name).outcome == PASSED

    def write(self, name: str, result: Result) -> None:
        for path in self.products(name):  # A result must not survive a power failure without them.
            with path.open("rb") as file:
                os.fsync(file)
        (self.folder / f"{name}.json").write_text(json.dumps(asdict(result) | {"inputs": self._inputs[name]}))

    def forget(self, step: Step) -> None:
        """Delete the result of a step, after those that running it again would void."""
        for later in self.steps:
            if step.name in later.needs and not step.is_reproducible:
                self.forget(later)
        (self.folder / f"{step.name}.json").unlink(missing_ok=True)

    def to_run(self, names: Sequence[str]) -> list[Step]:
        """Return the named steps and what they still need, in order. Without names, return all that have not passed."""
        stale: set[str] = set()  # These run in any case, or lose their results because an earlier step does.
        voiding: set[str] = set()
        for step in self.steps:
            if step.name in names or not self.has_passed(step.name) or voiding.intersection(step.needs):
                stale.add(step.name)
                if not step.is_reproducible:
                    voiding.add(step.name)
        wanted = set(names or stale)
        for step in reversed(self.steps):
            if step.name in wanted:
                wanted.update(stale.intersection(step.needs))
        return [step for step in self.steps if step.name in wanted]

    def table(self) -> str:
        width = max(len(step.name) for step in self.steps)
        rows = [str(self.source)]
        for step in self.steps:
            result = self.result(step.name)
            took = "" if result.seconds is None else f"{result.seconds:.0f} s"
            rows.append(f"{step.name:{width}}  {took:>7}  {result.outcome}")
        return "\n".join(rows)
