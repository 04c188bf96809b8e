"""Which connections of a list count as admitted without asking, and which as renamed."""

import pytest

from raftstore import Binding
from raftstore.hook import logins
from raftstore.hook.comparison import Survey, parse_list
from raftstore.hook.logins import Login, Logins

ALICE = Login("alice", "100")


def review(record, *lines, attached=None):
    listed = parse_list("".join(f"{line}\n" for line in (*lines, "end")).encode())
    return record.review(Survey(listed, attached or {}, set(), set()))


@pytest.fixture
def record():
    return Logins()


def test_a_connection_without_a_login_is_blamed_once(record):
    assert review(record, "up 1.100 alice", "login 2.100 bob") == ({"1.100": "alice"}, {})
    assert review(record, "up 1.100 alice", "login 2.100 bob") == ({}, {})


@pytest.mark.parametrize("connection", ["1.100", "anything"])
@pytest.mark.parametrize("missed", [0, 1, 2])
def test_a_login_excuses_its_connection_for_good(record, connection, missed):
    record.note(ALICE)
    for _ in range(missed):
        review(record)
    for name in ("alice", "UNDEF", "her certificate", "alice", "alice"):
        assert review(record, f"up {connection} {name}") == ({}, {})


def test_a_login_waits_for_as_long_as_its_connection_is_pending(record):
    record.note(ALICE)
    for _ in range(20):
        review(record, "login 1.100 alice")
    assert not review(record, "up 1.100 alice").unasked


def test_a_login_whose_connection_never_came_is_forgotten(record):
    record.note(ALICE)
    for _ in range(3):
        review(record)
    assert review(record, "up 2.200 alice").unasked


def test_a_login_excuses_no_later_connection_of_its_client(record):
    record.note(ALICE)
    review(record, "up 1.100 alice")
    attached = {"alice": (1, Binding("100", "udp", "192.0.2.7:4000"))}
    assert review(record, "up 1.100 alice", "up 2.200 alice", attached=attached).unasked == {"2.200": "alice"}


def test_twins_of_one_second_each_have_their_login(record):
    record.note(ALICE)
    record.note(ALICE)
    assert not review(record, "up 1.100 alice", "login 2.100 alice").unasked
    assert not review(record, "up 1.100 alice", "up 2.100 alice").unasked


def test_a_bridged_client_may_look_like_a_login_again(record):
    record.note(ALICE)
    for state in ("up", "login", "login", "login", "login", "up"):
        assert not review(record, f"{state} 1.100 alice").unasked


def test_a_crowd_that_has_asked_hides_no_client_of_the_same_second(record):
    names = [f"user-{number}" for number in range(1_000)]
    for name in names:
        record.note(Login(name, "100"))
    lines = [f"up {name}.100 {name}" for name in names]
    assert review(record, *lines, "up 2.100 alice") == ({"2.100": "alice"}, {})


def test_a_renamed_connection_is_remembered_while_it_is_listed(record):
    record.note(ALICE)
    for _ in range(5):
        assert review(record, "up 1.100 alice.smith") == ({}, {"1.100": "alice"})
    assert review(record) == ({}, {})


def test_forgotten_logins_blame_nobody(monkeypatch):
    monkeypatch.setattr(logins, "LOGINS_MAX", 2)
    record = Logins()
    for name in ("alice", "bob", "carol"):
        record.note(Login(name, name))
    assert not review(record, "up 1 alice", "up 2 bob", "up 3 carol").unasked
    assert review(record, "up 4 dave").unasked
