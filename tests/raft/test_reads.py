"""Linearizable reads: Raft paper, section 8; dissertation, section 6.4."""

from raftstore.raft.pysyncobj_adapter import FOLLOWER
from tests.support.raft_cluster import LEASED, MS, Cluster
from tests.support.raft_messages import Alone, ack, append, heartbeat


def answer_probe(node: Alone, peer: str, probe: int, term: int = 1) -> None:
    beat = {"type": "heartbeat_response", "term": term, "probe": probe, "sent_ns": node.member.clock.now_ns()}
    node.hear(peer, beat | {"disk_is_fine": True})


def reading() -> tuple[Alone, list[int | None], int]:
    """A ready leader with one open read, and the number of the heartbeat round that can confirm it."""
    node = Alone()
    node.lead()
    node.hear("b", ack(1, 1))
    answers: list[int | None] = []
    assert node.raft.read_index(answers.append)
    round_before = node.raft._probe
    node.member.step()
    return node, answers, round_before + 1


def test_a_majority_must_answer_a_round_that_started_after_the_read():
    """Answers to older heartbeats and appends do not confirm it."""
    node, answers, number = reading()
    answer_probe(node, "b", number - 1)
    node.hear("b", ack(1, 1, probe=number - 1))
    assert answers == []
    answer_probe(node, "b", number)
    assert answers == [1]


def test_an_answer_to_a_previous_process_of_the_leader_confirms_nothing():
    """That process may have had higher round numbers and a later clock, so its late answers could look new."""
    follower = Alone(who="b")
    follower.hear("a", heartbeat(2))
    questions = (heartbeat(1, probe=1_000), append(1) | {"probe": 1_000})
    late_answers = [answer for question in questions for answer in follower.hear("a", question | {"sent_ns": 1 << 60})]
    assert [answer["term"] for answer in late_answers] == [2, 2]
    node = Alone(timing=LEASED)
    node.lead(2)
    node.hear("c", ack(2, 1, sent_ns=node.member.clock.now_ns()))
    node.cluster.now += 295 * MS
    node.member.clock.ns = node.cluster.now
    answers: list[int | None] = []
    assert node.raft.read_index(answers.append)
    node.member.step()
    for answer in late_answers:
        node.hear("b", answer)
    assert answers == [] and not node.raft.holds_read_lease()


def test_five_members_need_two_answers():
    """The leader and one of four others are not a majority."""
    cluster = Cluster("abcde", seed=3)
    leader = cluster.elect()
    cluster.commit(b"x")
    away = [i for i in cluster.ids if i != leader.id]
    for i in away[1:]:
        cluster.cut(leader.id, i)
    answers: list[int | None] = []
    assert leader.raft.read_index(answers.append)
    cluster.run_ms(100)
    assert answers == []
    cluster.run_ms(400)
    assert answers == [None]


def test_no_read_before_an_entry_of_the_current_term_is_committed():
    """Before that, a new leader does not know everything that earlier ones committed."""
    node = Alone()
    node.lead()
    assert not node.raft.read_index(lambda index: None)
    node.hear("b", ack(1, 1))
    assert node.raft.read_index(lambda index: None)


def test_a_leader_that_gets_no_answers_steps_down_while_it_is_asked_for_reads():
    """Each read sends heartbeats. That must not delay the check for a lost majority."""
    cluster = Cluster()
    leader = cluster.elect()
    cluster.run_ms(200)
    cluster.dropped = lambda sender, receiver, message: leader.id in (sender, receiver)
    for _ in range(25):
        leader.clock.ns = cluster.now
        leader.raft.read_index(lambda index: None)
        cluster.run_ms(20)
    assert leader.raft.role == FOLLOWER


def test_reads_fail_when_leadership_is_lost():
    """Each read gets None exactly once."""
    node, answers, number = reading()
    node.hear("b", heartbeat(2))
    answer_probe(node, "c", number, term=1)
    assert answers == [None]


def test_a_read_from_within_the_failure_callback_is_refused():
    """If a callback starts another read, it is refused and does not wait forever."""
    node = Alone()
    node.lead()
    node.hear("b", ack(1, 1))
    again: list[bool] = []
    node.raft.read_index(lambda index: again.append(node.raft.read_index(lambda _: None)))
    node.hear("b", heartbeat(2))
    assert again == [False]
    assert not node.raft._reads


def test_one_round_confirms_many_reads():
    """Reads of the same step share a round of heartbeats. They write nothing to the log."""
    node = Alone()
    node.lead()
    node.hear("b", ack(1, 1))
    node.take()
    answers: list[int | None] = []
    for _ in range(100):
        node.raft.read_index(answers.append)
    last = node.raft.journal.last_index
    node.member.step()
    assert sum(m["type"] == "heartbeat" for _, _, m in node.take()) == 2
    answer_probe(node, "c", node.raft._probe)
    assert answers == [1] * 100
    assert node.raft.journal.last_index == last


def test_waiting_reads_are_bounded():
    """Beyond the bound a read is refused immediately."""
    node = Alone()
    node.lead()
    node.hear("b", ack(1, 1))
    results = [node.raft.read_index(lambda index: None) for _ in range(node.raft.timing.reads_max + 1)]
    assert results.count(False) == 1
    assert results[-1] is False


def test_a_wiped_members_answer_confirms_no_read():
    """Its new directory has no seat, so its answer does not prove that the leader still leads."""
    node, answers, number = reading()
    node.replace_disk("c")
    beat = {"type": "heartbeat_response", "term": 1, "probe": number, "sent_ns": 0, "disk_is_fine": True}
    node.hear("c", beat)
    node.hear("c", beat)
    assert answers == []


def test_a_cut_off_leader_answers_no_read():
    """Within an election timeout the read gets None, and never an old index."""
    cluster = Cluster(seed=9)
    leader = cluster.elect()
    cluster.commit(b"x")
    cluster.isolate(leader.id)
    answers: list[int | None] = []
    leader.raft.read_index(answers.append)
    cluster.run_ms(cluster.timing.election_timeout_max_ns // MS)
    assert answers == [None]
    assert leader.raft.role == FOLLOWER
