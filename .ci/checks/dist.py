"""Fills dist/ with the files that the steps of a release have built."""

import hashlib
import os
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

from checks.record import Record, Step
from checks.runner import main, remove, say
from checks.source import Source, git


def release(project: Path, steps: Sequence[Step], environment: Mapping[str, str], description: str | None) -> int:
    """Run the steps on the last commit. dist/ changes only if all of them have passed."""
    if changes := git(project, "status", "--porcelain"):
        say(f"These changes are not in the commit, so they are not in the release:\n{changes}\n")
    return main("deploy/release", description, Record(Source.committed(project), steps), environment, then=fill_dist)


def fill_dist(record: Record) -> None:
    """Replace dist/ as a whole with the files of the release and their checksums."""
    dist = record.source.project / "dist"
    new, previous = record.folder / "dist.new", record.folder / "dist.previous"
    remove(new)
    new.mkdir()
    for step in record.steps:
        for file in record.products(step.name):
            shutil.copy(file, new)
    sums = [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in sorted(new.iterdir())]
    (new / "SHA256SUMS").write_text("".join(sums))
    if dist.exists():
        remove(previous)
        dist.rename(previous)
    new.rename(dist)
    remove(previous)
    say(f"dist/ now holds {', '.join(sorted(os.listdir(dist)))}.")
