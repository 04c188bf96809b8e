"""A hook forgets a lost session only when its client has certainly been removed."""

import pytest

from raftstore.hook.clients import VpnClients


@pytest.fixture
def clients():
    """alice was kept and then lost, and a task is about to release her."""
    made = VpnClients()
    made.keep("alice", 1)
    made.lose("alice")
    assert made.begin_attempts() == ["alice"]
    return made


def test_a_call_covers_the_losses_before_it(clients):
    clients.lose("alice")
    clients.begin_call("alice")
    assert "alice" in clients.lost, "the gate must wait for the call"
    clients.end_attempt("alice")
    assert not clients.lost and not clients.kept


def test_a_loss_during_the_call_needs_another_one(clients):
    clients.begin_call("alice")
    clients.lose("alice")
    assert clients.begin_attempts() == [], "one task at a time"
    clients.end_attempt("alice")
    assert clients.due() == ["alice"]


def test_a_task_that_ends_before_its_call_covers_nothing(clients):
    clients.end_attempt("alice")
    assert clients.due() == ["alice"]


def test_another_loss_does_not_reset_the_failures(clients):
    clients.begin_call("alice")
    clients.fail("alice", 2)
    clients.end_attempt("alice")
    clients.lose("alice")
    assert (clients.due(), clients.failures("alice")) == (["alice"], 2)
