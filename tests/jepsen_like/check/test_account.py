"""What the records of two gateways prove, and what they do not. Times are in milliseconds."""

import pytest

from jepsen_like.check.account import Account
from jepsen_like.check.findings import LINGERED, REMOVED, TWO, Judge, Removal
from jepsen_like.check.journal import JournalReader, JournalWriter

MS = 1_000_000


class AccountFeeder:
    """Feeds an account with events about the client alice."""

    def __init__(self, node, *, gate=False, has_probe=False, in_user_space=False, is_attached=True):
        self.account = Account(node, has_probe=has_probe)
        self.start(1, gate=gate, in_user_space=in_user_space)
        if gate and is_attached:
            self.note("attach", 2)

    def note(self, f, at, **fields):
        self.account.take({"f": f, "at": at * MS, **fields})

    def start(self, at, *, gate=False, in_user_space=False):
        self.note("start", at, gate=gate, in_user_space=in_user_space, prefix="client/")

    def gate(self, at, until):
        self.note("gate", at, until=until * MS)

    def call(self, what, called, returned):
        self.note("call", called, what=what, client="alice")
        self.note("done", returned, what=what, client="alice", session=None)

    def listed(self, asked, answered, clients=("alice",)):
        self.note("listed", answered, asked=asked * MS, clients=clients)

    def probed(self, asked, answered):
        self.account.probed("alice", True, asked * MS, answered * MS)


def kinds(*feeders, removals=()):
    return {finding.kind for finding in Judge([one.account for one in feeders], removals, 100).findings(["alice"])}


def serving(begin, end):
    other = AccountFeeder("vpn-2")
    other.call("carry", begin, begin)
    other.listed(end, end)
    return other


@pytest.mark.parametrize("witness", ["listed", "probed"])
def test_an_answer_that_arrives_late_proves_nothing_about_its_arrival(witness):
    first = AccountFeeder("vpn-1", has_probe=witness == "probed")
    first.call("carry", 10, 11)
    getattr(first, witness)(20, 21)
    first.call("release", 40, 50)
    getattr(first, witness)(30, 900)
    assert kinds(first, serving(60, 1_000)) == set()


def test_an_answer_from_after_the_release_is_a_violation():
    first = AccountFeeder("vpn-1")
    first.call("carry", 10, 11)
    first.call("release", 40, 50)
    first.listed(51, 52)
    assert kinds(first, serving(60, 1_000)) == {LINGERED}
    first.listed(70, 71)
    assert kinds(first, serving(60, 1_000)) == {LINGERED, TWO}


def test_a_client_that_left_and_came_back_between_two_answers_was_not_served_in_between():
    first = AccountFeeder("vpn-1", has_probe=True)
    first.call("carry", 10, 11)
    first.probed(20, 21)
    first.call("release", 40, 50)
    first.call("carry", 200, 210)
    first.probed(150, 220)  # It was sent after the release, and may have run after the carry.
    first.probed(230, 231)
    assert kinds(first, serving(60, 190)) == set()


@pytest.mark.parametrize(("deadline", "found"), [(100, set()), (101, {TWO})])
def test_packets_count_only_until_the_deadline_of_the_gate(deadline, found):
    first = AccountFeeder("vpn-1", gate=True, has_probe=True)
    first.gate(5, deadline)
    first.call("carry", 10, 11)
    first.probed(20, 21)
    first.probed(500, 501)
    assert kinds(first, serving(100, 1_000)) == found


def test_a_gate_that_was_closed_early_stays_closed_until_it_reopens():
    first = AccountFeeder("vpn-1", gate=True)
    first.gate(5, 400)
    first.call("carry", 10, 11)
    first.gate(90, 0)
    first.gate(300, 700)
    first.listed(500, 501)
    assert kinds(first, serving(100, 290)) == set()
    assert kinds(first, serving(100, 310)) == {TWO}


def test_a_data_path_may_lose_a_client_if_it_reports_that():
    first = AccountFeeder("vpn-1")
    first.call("carry", 10, 11)
    first.listed(20, 21)
    first.listed(30, 31, [])
    first.listed(500, 501, [])
    assert kinds(first, serving(100, 1_000)) == set()


def test_a_crashed_process_serves_only_as_long_as_it_was_seen_to():
    first = AccountFeeder("vpn-1")
    first.call("carry", 10, 11)
    first.listed(20, 21)
    first.start(400)
    first.listed(500, 501)
    assert kinds(first, serving(100, 300)) == set()


def test_a_client_that_has_stayed_during_a_restart_is_served_without_another_carry():
    first = AccountFeeder("vpn-1")
    first.call("carry", 10, 11)
    first.start(400)
    assert not first.account.serves("alice", 400 * MS)
    first.listed(500, 501)
    assert first.account.serves("alice", 400 * MS)


def test_at_the_end_a_carry_is_not_evidence_against_endpoints():
    first = AccountFeeder("vpn-1")
    first.call("carry", 10, 11)
    first.listed(20, 21, [])
    assert first.account.serves("alice", 0)
    assert not first.account.serves("alice", 0, trusts_carry=False)


@pytest.mark.parametrize("has_probe", [False, True])
def test_a_carry_that_did_nothing_is_suspected_unless_a_probe_has_seen_the_client(has_probe):
    first = AccountFeeder("vpn-1", has_probe=has_probe)
    first.call("carry", 10, 11)
    for asked in (20, 500):
        first.listed(asked, asked + 1, [])
        if has_probe:
            first.probed(asked, asked + 1)
    [finding] = Judge([first.account, serving(100, 1_000).account], [], 100).findings(["alice"])
    assert "It must list every client" in finding.hint
    assert ("`carry` did not admit the client" in finding.hint) is not has_probe


@pytest.mark.parametrize(("is_excused", "found"), [(True, set()), (False, {TWO})])
def test_what_an_operator_would_have_stopped_does_not_count(is_excused, found):
    first = AccountFeeder("vpn-1")
    first.call("carry", 10, 11)
    if is_excused:
        first.account.excuse()
    first.start(400)
    first.listed(500, 501)
    assert kinds(first, serving(100, 1_000)) == found


@pytest.mark.parametrize(
    ("gate", "seen", "back", "found"),
    [(True, 240, 999, set()), (True, 260, 999, {REMOVED}), (True, 260, 200, set()), (False, 260, 999, set())],
)
def test_a_removed_client_may_stay_for_two_leases_behind_a_gate(gate, seen, back, found):
    first = AccountFeeder("vpn-1", gate=gate)
    first.gate(5, 900)
    first.call("carry", 10, 11)
    first.listed(seen, seen + 1)
    assert kinds(first, removals=[Removal("alice", 40 * MS, 50 * MS, back * MS)]) == found


@pytest.mark.parametrize("kind", [{"in_user_space": True}, {"is_attached": False}])
def test_a_data_path_that_checks_its_own_gate_serves_no_client_during_a_pause(kind):
    first = AccountFeeder("vpn-1", gate=True, has_probe=True, **kind)
    first.gate(5, 100)
    first.call("carry", 10, 11)
    first.listed(20, 21)
    first.probed(20, 21)
    first.probed(90, 600)  # It was paused between the check and the send.
    first.listed(600, 601)
    first.gate(610, 900)
    first.probed(620, 621)
    assert kinds(first, serving(130, 590)) == set()


@pytest.mark.parametrize("kind", [{"in_user_space": True}, {"is_attached": False}])
def test_a_packet_that_passes_such_a_gate_while_it_is_closed_is_a_violation(kind):
    first = AccountFeeder("vpn-1", gate=True, has_probe=True, **kind)
    first.gate(5, 100)
    first.call("carry", 10, 11)
    first.probed(200, 201)
    assert kinds(first, serving(130, 590)) == {TWO}


@pytest.mark.parametrize(("has_left", "hint"), [(True, "came back without"), (False, "`release` at vpn-1 returned")])
def test_release_is_not_blamed_for_a_client_that_was_seen_gone_and_came_back(has_left, hint):
    first = AccountFeeder("vpn-1", has_probe=True)
    first.call("carry", 10, 11)
    first.call("release", 40, 50)
    first.listed(51, 52, [])  # Only reports from the same observer count.
    if has_left:
        first.account.probed("alice", False, 60 * MS, 61 * MS)
    first.probed(700, 701)
    [finding] = Judge([first.account], [], 100).findings(["alice"])
    assert hint in finding.hint


def test_a_release_is_suspected_of_needing_an_entry_that_has_changed():
    first = AccountFeeder("vpn-1")
    first.call("carry", 10, 11)
    first.call("release", 40, 50)
    first.listed(51, 52)
    judge = Judge([first.account], [], 100)
    judge.changed["alice"] = "another sum"
    assert "Does `release` need the old one?" in judge.findings(["alice"])[0].hint


@pytest.mark.parametrize(("released", "found"), [(25, [("alice", "bob")]), (15, [])])
def test_a_client_counts_as_evicted_only_if_it_is_lost_during_a_release(released, found):
    first = AccountFeeder("vpn-1")
    first.call("carry", 10, 11)
    release = [(f, released, {"what": "release", "client": "bob"}) for f in ("call", "done")]
    listings = [
        ("listed", 20, {"asked": 20 * MS, "clients": ["alice"]}),
        ("listed", 30, {"asked": 30 * MS, "clients": []}),
    ]
    for f, at, fields in sorted([*release, *listings], key=lambda note: note[1]):
        first.note(f, at, **fields)
    assert first.account.thrown_out == found


def test_the_previous_gateway_is_blamed_if_the_probe_started_before_the_carry_of_the_next_one():
    later = AccountFeeder("vpn-1", has_probe=True)
    later.call("carry", 200, 201)
    later.probed(199, 205)
    [finding] = Judge([later.account, serving(10, 1_000).account], [], 100).findings(["alice"])
    assert "served by vpn-2 and vpn-1" in finding.sentence


def test_a_gate_that_stays_open_for_a_lost_client_is_suspected():
    first = AccountFeeder("vpn-1", gate=True)
    first.gate(5, 5_000)
    first.call("carry", 10, 11)
    first.listed(500, 501)
    finding, *_ = Judge([first.account, serving(100, 1_000).account], [], 100).findings(["alice"])
    assert "Only the library may move its deadline" in finding.hint


def test_a_torn_record_hides_none_from_the_next_process(tmp_path):
    path = tmp_path / "journal"
    reader = JournalReader(path)
    path.write_text('{"f": "ti')
    assert reader.new_notes() == []
    JournalWriter(path).note("attach")
    assert [note["f"] for note in reader.new_notes()] == ["attach"]
    assert reader.new_notes() == []
