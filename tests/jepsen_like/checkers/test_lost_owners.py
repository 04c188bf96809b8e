"""Tests of the checker for the "terminate" policy."""

import pytest

from jepsen_like.checkers import linearizable, lost_owners
from tests.jepsen_like.checkers.short_histories import at, numbered, op

TEST = {"records_losses": True, "nodes": ["n1", "n2"]}


def session(version, state="ATTACHED"):
    binding = "t1" if state == "ATTACHED" else None
    return {"session_id": "s", "state": state, "owner": "n1", "epoch": 1, "state_version": version, "binding": binding}


def loss(members=("n1", "n2")):
    value = {"epoch": 1, "state_version": 1, "index": 7, "members": list(members)}
    return at(100, "info", "owner_lost", key="s", node="n1", value=value)


def kinds(*events, finals=None):
    return [kind.what for kind in lost_owners.check(numbered(*events), TEST, finals).kinds]


def swept(index):
    event = dict.fromkeys(("at_ms", "wall_ms", "node", "op", "incarnation", "seq", "detail", "asked_by"))
    event |= {"number": 1, "index": index, "event": "Terminated", "session_id": "s", "reason": "OWNER_LOST"}
    event |= {"from_state": "ATTACHED", "to_state": "TERMINATED", "owner": "n1", "epoch": 1, "state_version": 2}
    return {"n2": {"events": [event]}}


@pytest.mark.parametrize(
    ("lost", "found"),
    [(loss(), [lost_owners.SURVIVED]), (loss(members=["n1"]), [])],
    ids=["several members", "only member"],
)
def test_a_renewal_after_the_loss(lost, found):
    assert kinds(lost, *op(200, 210, "ok", 1, value=session(2))) == found


@pytest.mark.parametrize(("begin_ms", "found"), [(90, []), (110, [lost_owners.STALE_READ])])
def test_only_a_read_that_began_before_the_loss_may_show_the_session_alive(begin_ms, found):
    assert kinds(loss(), *op(begin_ms, 120, "ok", 1, f="get", value=session(1))) == found


def test_the_lost_owner_may_not_act_again():
    assert kinds(loss(), at(200, "ok", "packet", key="s", node="n1", value={"epoch": 1})) == [lost_owners.ACTED]


def test_a_sole_member_loses_its_session_only_to_a_sweep_that_finds_it_lost():
    assert kinds(loss(members=["n1"]), finals=swept(7)) == []
    assert kinds(loss(members=["n1"]), finals=swept(8)) == [lost_owners.UNFOUNDED]
    assert kinds(loss(), finals=swept(8)) == []


def test_a_loss_in_a_recovered_log_explains_only_the_end_of_its_own_session():
    recovered = {**loss(), "f": lost_owners.RECOVERED_LOSS}
    assert kinds(recovered, finals=swept(8)) == []
    assert kinds({**recovered, "key": "other"}, finals=swept(8)) == [lost_owners.UNFOUNDED]
    assert kinds(recovered, *op(200, 210, "ok", 1, value=session(2))) == []  # It may not have been committed.


def test_a_run_on_real_nodes_is_not_checked():
    assert lost_owners.check([], {}, swept(7)).valid == "not checked"


def test_only_an_orphan_may_be_refused_at_its_last_version_after_a_read_has_shown_its_end():
    created = op(10, 20, "ok", 1, f="create", value=session(1))
    created[0]["value"] = {"binding": "t1"}
    read = op(110, 120, "ok", 1, f="get", value=session(2, "TERMINATED"))
    refused = op(130, 140, "fail", 1, value={"reason": "SESSION_EXPIRED", "session": session(1)})
    assert linearizable.check(numbered(*created, loss(), *read, *refused), TEST).valid is True
    assert linearizable.check(numbered(*created, *read, *refused), TEST).valid is False
