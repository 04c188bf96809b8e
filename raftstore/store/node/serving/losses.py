"""Counts the last values that do not reach the cluster, for the summary of a stop or a drain. Workers use this too."""

from __future__ import annotations

from dataclasses import dataclass

from raftstore.system.wording import counted


@dataclass
class Losses:
    """What has been lost so far. Subtract an earlier copy to get the losses of one stop or drain."""

    unstarted: int = 0  # releases that have counted as done without a veto, although their callback never started
    lost: int = 0  # last values that are certainly lost
    unconfirmed: int = 0  # writes that may still commit, and callbacks without a veto that have failed

    def count(self, *, is_certain: bool) -> None:
        """Record one last value that was not saved, or may not have been."""
        if is_certain:
            self.lost += 1
        else:
            self.unconfirmed += 1

    def __sub__(self, before: Losses) -> Losses:
        return Losses(self.unstarted - before.unstarted, self.lost - before.lost, self.unconfirmed - before.unconfirmed)

    def as_sentence(self) -> str:
        """Return what a summary appends about last values, which is nothing if all were saved."""
        counts = (("lost", self.lost), ("may have lost", self.unconfirmed))
        parts = [f"{verb} {counted(count, 'last value')}" for verb, count in counts if count]
        return f". It {' and '.join(parts)}" if parts else ""
