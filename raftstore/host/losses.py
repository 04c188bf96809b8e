"""Counts the last values that do not reach the cluster, for the summary of a stop or a drain. Workers use this too."""

from dataclasses import astuple, dataclass

from raftstore.system.wording import counted


@dataclass
class Losses:
    """What has been lost so far. Subtract an earlier copy to get the losses of one stop or drain."""

    unstarted: int = 0  # releases that have counted as done without a veto, although their callback never started
    lost: int = 0  # last values that are certainly lost
    unconfirmed: int = 0  # writes that may still commit, and callbacks without a veto that have failed
    kept: int = 0  # last values that wait on the node's disk for its next start
    expired: int = 0  # sessions that have expired during their release

    def count(self, *, is_certain: bool) -> None:
        """Record one last value that was not saved, or may not have been."""
        if is_certain:
            self.lost += 1
        else:
            self.unconfirmed += 1

    def __sub__(self, before: Losses) -> Losses:
        return Losses(*(now - then for now, then in zip(astuple(self), astuple(before), strict=True)))

    def as_sentence(self) -> str:
        """Return what a summary appends about sessions and last values, which is nothing if none was lost."""
        counts = (("lost", self.lost), ("may have lost", self.unconfirmed))
        parts = [f"{verb} {counted(count, 'last value')}" for verb, count in counts if count]
        expired = f". {counted(self.expired, 'session')} expired during on_release" if self.expired else ""
        kept = f". It keeps {counted(self.kept, 'last value')} on disk until its next start" if self.kept else ""
        return expired + (f". It {' and '.join(parts)}" if parts else "") + kept
