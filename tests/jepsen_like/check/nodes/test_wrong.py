"""`check --node` fails faulty copies of the example VPN."""

import shlex

import pytest

from jepsen_like.check.faults import DRAIN, PAUSE
from tests.jepsen_like.check.nodes.node_checks import PROBE, check, seed_that_begins_with, with_wrong_workers, wrong

pytestmark = pytest.mark.real_clock

# A drain is the shortest fault, and it leaves each idle client to `on_arrival`.
DRAIN_FIRST = seed_that_begins_with(DRAIN)
PAUSE_FIRST = seed_that_begins_with(PAUSE)


def test_a_node_that_never_checks_its_handles_is_caught_by_a_probe_with_only_attach_and_ping(tmp_path):
    only_attach_and_ping = f"sed -u '/^ping-previous/Q' | {PROBE}"
    status, said = check(tmp_path, node=wrong("NeverAsks"), probe=f"sh -c {shlex.quote(only_attach_and_ping)}")
    assert status == 1, said
    assert "Likely mistake: Check the session's handle, or `owns()`, for each packet." in said
    assert "Not checked: two live bindings of one session on one node." in said


def test_a_worker_that_never_checks_its_handles_is_caught(tmp_path):
    """Only a ping that is queued when the worker resumes exposes it. This probe sends late, as on a busy machine."""
    late = f'while read -r line; do sleep 0.06; echo "$line"; done | {PROBE}'
    node = with_wrong_workers("TrustsOnRelease", tmp_path)
    status, said = check(tmp_path, "--seed", PAUSE_FIRST, node=node, probe=f"sh -c {shlex.quote(late)}")
    assert status == 1, said
    assert "Likely mistake: Check the session's handle, or `owns()`, for each packet." in said
    assert " x worker pause" in said


def test_a_node_that_serves_two_bindings_of_one_session_is_caught(tmp_path):
    status, said = check(tmp_path, "--ping-previous", node=wrong("AsksOnlyOwns"))
    assert status == 1, said
    assert "CONVICTED: one session had two live bindings." in said
    assert "Likely mistake: Give each connection the handle" in said
    assert "--ping-previous --time-limit 1" in said


def test_a_node_that_revives_ended_sessions_is_caught(tmp_path):
    status, said = check(tmp_path, "--seed", DRAIN_FIRST, node=wrong("Revives"))
    assert status == 1, said
    assert "CONVICTED: an ended session was served." in said
    assert "only for a fresh login" in " ".join(said.split())


def test_a_node_that_adopts_no_session_is_caught(tmp_path):
    status, said = check(tmp_path, "--seed", DRAIN_FIRST, node=wrong("NeverTakesUp"))
    assert status == 1, said
    assert "CONVICTED: a client was not served in the end." in said
    assert "`on_arrival`" in said and "`on_assigned`" in said
    assert f"--time-limit 1 --seed {DRAIN_FIRST}" in said
