"""A follower never gives up an entry that it knows to be committed, and never mistakes another one for that."""

import pytest

from raftstore.core.forgotten import proven_commit
from raftstore.core.leader import ENTRIES_IN_FLIGHT_MAX
from raftstore.ownership.batches import join_batch
from raftstore.raft.journal import NO_OP, REGULAR
from raftstore.raft.replication import CommitsForgotten
from tests.support.raft_messages import Alone, append, chunks, entry

TERMS = [1, 1, 3, 3, 3, 3, 3, 3, 3, 3]
PROVEN = 6


def restarted():
    """A follower that has not heard since its start which of its entries are committed."""
    node = Alone()
    node.hear("b", append(3, entries=[entry(index, term) for index, term in enumerate(TERMS, 1)]))
    node.raft.proven_commit = proven_commit(node.raft.journal)
    return node


def snapshot(index, term):
    return chunks([], index, term)[0] | {"term": 4}


def test_the_bound_on_entries_in_flight_is_that_of_all_releases():
    """With a higher one, the nodes of those releases would take uncommitted entries for committed ones."""
    assert ENTRIES_IN_FLIGHT_MAX == 4


def test_only_a_batch_proves_a_commit():
    """Any number of leaders may add their empty entries while nothing is committed."""
    node = restarted()
    node.hear("c", append(20, (10, 3), [(NO_OP, index, index) for index in range(11, 21)]))
    assert (node.raft.journal.last_index, proven_commit(node.raft.journal)) == (20, PROVEN)


@pytest.mark.parametrize(
    ("audited", "proven"), [((11, 1_234), 11), ((11, 1_235), 7), ((11, None), 7), ((12, 1_234), 7), ((0, None), 7)]
)
def test_the_audit_trail_proves_only_the_entry_that_it_shows(audited, proven):
    node = restarted()
    node.hear("b", append(3, (10, 3), [(REGULAR + join_batch(1, 1_234, None, []), 11, 3)]))
    assert proven_commit(node.raft.journal, audited) == proven


@pytest.mark.parametrize(("last", "proven"), [(14, 11), (15, 11), (16, 12), (20, 16)])
def test_the_log_proves_more_than_an_audit_trail_that_lags(last, proven):
    node = restarted()
    audited = (REGULAR + join_batch(1, 1_234, None, []), 11, 3)
    node.hear("b", append(3, (10, 3), [audited, *(entry(index, 3) for index in range(12, last + 1))]))
    assert proven_commit(node.raft.journal, (11, 1_234)) == proven


@pytest.mark.parametrize(("committed", "replaced"), [(2, PROVEN), (PROVEN + 1, PROVEN + 1), (10, 9)])
def test_the_commits_from_before_and_since_the_start_are_kept_alike(committed, replaced):
    node = restarted()
    node.hear("b", append(3, (10, 3), commit=committed))
    with pytest.raises(CommitsForgotten):
        node.hear_only("c", append(4, (replaced - 1, 3), [entry(replaced, 4)]))
    assert node.terms() == TERMS


@pytest.mark.parametrize(
    "message",
    [
        pytest.param(append(4, (PROVEN - 1, 3), [entry(PROVEN, 4)]), id="another entry"),
        pytest.param(append(4, (PROVEN - 1, 3), [entry(PROVEN, 3, b"other")]), id="another entry of the same term"),
        pytest.param(append(4, (PROVEN, 4)), id="a probe"),
        pytest.param(append(4, (PROVEN + 2, 2)), id="a later entry of an earlier term"),
        pytest.param(snapshot(PROVEN, 4), id="a snapshot"),
        pytest.param(snapshot(99, 2), id="a later snapshot of an earlier term"),
    ],
)
def test_a_leader_without_a_committed_entry_changes_nothing(message):
    node = restarted()
    with pytest.raises(CommitsForgotten):
        node.hear_only("c", message)
    assert node.terms() == TERMS


@pytest.mark.parametrize("message", [append(4, (5, 4)), append(4, (4, 1), [entry(5, 4)]), snapshot(5, 4)])
def test_a_snapshot_is_proof_too(message):
    node = Alone()
    for chunk in chunks([], 9):
        node.hear("b", chunk)
    assert node.raft.journal.base_index == 9
    with pytest.raises(CommitsForgotten):
        node.hear_only("c", message)


def test_the_entries_that_may_have_been_in_flight_are_replaced():
    node = restarted()
    node.hear("c", append(4, (PROVEN, 3), [entry(PROVEN + 1, 4)]))
    assert node.terms() == [*TERMS[:PROVEN], 4]


def test_a_leader_is_sent_to_the_last_committed_entry():
    """Its log may begin later than the term of that entry. It would then send a snapshot, which proves nothing."""
    [answer] = restarted().hear("c", append(4, (10, 4)))
    assert (answer["success"], answer["next_node_idx"]) == (False, PROVEN + 1)
