"""How a leader tracks what each follower has (H2b)."""

from raftstore.raft.replication import PROBE, REPLICATE, Progress


def caught_up(match: int) -> Progress:
    """A follower that has acknowledged everything up to `match`."""
    progress = Progress(match, 0)
    progress.accept(match, 0)
    return progress


def test_a_rejection_that_an_acknowledgement_overtook_changes_nothing() -> None:
    """The follower has acknowledged that point since, so the rejection is out of date."""
    progress = caught_up(10)
    progress.reject(rejected_prev=7, hint_next=3)
    assert (progress.match, progress.next, progress.state) == (10, 11, REPLICATE)


def test_a_rejection_never_undoes_what_was_acknowledged() -> None:
    """Whatever the follower suggests, the leader continues after the last acknowledged entry."""
    progress = caught_up(10)
    progress.sent(14, 100)
    progress.reject(rejected_prev=14, hint_next=2)
    assert (progress.match, progress.next, progress.state) == (10, 11, PROBE)
    progress.next = 13
    progress.reject(rejected_prev=12, hint_next=2)
    assert (progress.match, progress.next) == (10, 11)
