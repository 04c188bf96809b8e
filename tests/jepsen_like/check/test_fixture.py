"""The fixture fails each faulty gateway with a message that points to its mistake, and passes correct ones.

The gateway whose `release` returns too early is covered by the tests of the command.
"""

import json
import os
import re
from pathlib import Path

import pytest

from jepsen_like.check import Convicted, CouldNotCheck
from jepsen_like.check.fixture import check_gateway  # noqa: F401 - a fixture
from raftstore.testing.waiting import wait_until
from tests.jepsen_like.check import checked_gateways as users

pytestmark = pytest.mark.real_clock

HOOK = Path(__file__).with_name("checked_hook")
LISTING_HOOK = HOOK.with_name("listing_hook")


@pytest.fixture
def start(check_gateway):  # noqa: F811 - the fixture
    """Start a check with the client alice. Return the check, the gateway that serves her, and another gateway."""

    def start(*arguments, **options):
        check = check_gateway(*arguments, **options)
        check.add("alice")
        first = check.wait_served("alice")
        return check, first, next(node for node in check.nodes if node != first)

    return start


def conviction(check, schedule):
    """Return the message with which this schedule ends, on one line."""
    with pytest.raises(Convicted) as caught:
        schedule()
        check.verify()
    return " ".join(str(caught.value).split())


def lose(check, fault, node):
    fault(node)
    return check.wait_served("alice", away_from=node)


def test_endpoints_that_forget_their_peers(start, monkeypatch):
    """The library sets up a missing client again immediately, so a move rarely reveals this. The final check does."""
    check, _, _ = start(users.ForgetsSilentPeers)
    monkeypatch.setattr("jepsen_like.check.overdue.GRACE_S", 0.0)
    said = conviction(check, lambda: None)
    assert "does not list alice after `carry`" in said
    assert "`endpoints` omits clients" in said


def test_endpoints_that_rely_on_process_memory(start):
    check, first, _ = start(users.AsksItsMemory, probe=users.passes)
    second = lose(check, check.crash, first)
    said = conviction(check, check.heal)
    assert f"alice was served by {first} and {second} at the same time" in said
    assert f"After {first} restarted, `endpoints` did not list alice" in said
    assert f"crash of {first}" in said
    page = Path(said.rpartition(" ")[2])
    data = json.loads(re.search(r'id="data">(.*?)</script>', page.read_text())[1])
    (lane,) = data["lanes"]
    assert (data["valid"], data["notes"]) == (False, [])
    assert {data["nodes"][bar[2]] for bar in lane["data"]} >= {first, second}
    assert any(is_two for *_, is_two, _owners in lane["bad"])


def test_a_gate_that_is_never_attached(start):
    check, first, _ = start(users.NeverAttachesTheGate, probe=users.passes)
    said = conviction(check, lambda: lose(check, check.pause, first))
    assert "CONVICTED: two gateways served one client" in said
    assert "`prepare` never attached `self.gate`" in said


def test_a_release_that_needs_the_entry(start):
    check, _, _ = start(users.NeedsTheEntryToRelease)
    said = conviction(check, lambda: check.remove("alice"))
    # Both are true, and the check stops at the one that it proves first.
    assert (
        "CONVICTED: a removed client was served" in said or "CONVICTED: a client was served after its release" in said
    )
    assert "`self.clients` no longer had its entry" in said


def test_a_client_that_is_unserved_at_the_end(start, monkeypatch):
    check, first, other = start(users.CarriesOnlyOnce, probe=users.passes)
    check.move("alice", other)
    monkeypatch.setattr("jepsen_like.check.overdue.GRACE_S", 0.0)
    said = conviction(check, lambda: check.move("alice", first))
    assert "CONVICTED: a client was not served in the end" in said
    assert "`carry` must admit the client every time" in said


def test_a_carry_that_cannot_be_repeated(start):
    check, _, _ = start(users.AddsARuleEachTime)
    said = conviction(check, lambda: check.remove("alice"))
    assert "`carry` had been called twice" in said


def test_a_release_that_fails_for_an_absent_client(check_gateway):  # noqa: F811 - the fixture
    check = check_gateway(users.FailsForAnAbsentPeer)

    def add_and_remove():
        check.add("alice")
        check.wait_served("alice")
        check.remove("alice")

    said = conviction(check, add_and_remove)
    assert "CONVICTED: a call that the API allows has failed" in said
    assert "`release` is not idempotent" in said
    assert "FileNotFoundError" in said


def test_a_blocked_loop_and_evicted_clients_are_warnings(start):
    check, first, _ = start(users.Careless, timing={"lease_ttl_ms": 2_000})
    check.add("bob", b"slow")
    check.move("bob", first)
    check.heal()
    check.remove("bob")
    said = " ".join(check.verify().split())
    assert "VALID" in said
    assert re.search(r"Warning: Your code blocked the event loop .* in carry time.sleep\(0.9\)", said)
    assert re.search(r"Warning: `release` seems to drop other clients.* lost (alice|bob) during", said)


def test_a_data_path_in_user_space_passes_only_if_it_checks_its_gate(start):
    check, first, _ = start(users.InUserSpace, probe=users.answers)
    second = lose(check, check.pause, first)
    check.heal()
    lose(check, check.cut_off, second)
    assert "Gate: in user space" in check.verify()

    check, first, _ = start(users.NeverAsksItsGate, probe=users.answers)

    def cut_off_until_two_serve():
        second = lose(check, check.cut_off, first)
        check.wait_served("alice", at=first)
        check.wait_served("alice", at=second)

    assert "must call `self.gate.allows` before each packet" in conviction(check, cut_off_until_two_serve)


def test_a_correct_gateway_passes_every_fault(start):
    check, serving, _ = start(users.Correct, probe=users.passes, entry=lambda name, number: f"{name}={number}")
    assert (check.directory(serving) / "alice").read_text() == "alice=2"
    check.change("alice")
    serving = check.wait_served("alice")
    assert (check.directory(serving) / "alice").read_text() == "alice=3"
    for fault in (check.crash, check.pause, check.cut_off, check.drain):
        lose(check, fault, serving)
        check.heal()
        serving = check.wait_served("alice")
    with pytest.raises(ValueError, match="unknown node 'vpn-4'"):
        check.crash("vpn-4")
    check.remove("alice")
    said = check.verify()
    assert "VALID" in said
    assert "drop other clients" not in said
    assert "Not checked" not in said
    assert "1 x crash, 1 x pause, 1 x cut-off, 1 x drain" in said
    assert not check.directory(serving).exists()


def test_a_client_that_stays_where_it_is_leaves_two_claims_unchecked(check_gateway):  # noqa: F811 - the fixture
    check = check_gateway(users.ungated)
    check.add("alice")
    check.wait_served("alice")
    said = check.verify()
    assert "VALID" in said
    assert re.findall("Not checked: a client that is served (.*),", said) == ["twice", "after its removal"]


def test_a_gateway_without_a_gate_is_taken_over_by_order(start):
    check, first, _ = start(users.ungated)
    lose(check, check.crash, first)
    assert "1 x failover order" in check.verify()


def test_a_hook_passes_and_one_whose_reset_leaves_clients_does_not(start, monkeypatch):
    check, first, _ = start(hook=HOOK, probe=users.passes)
    lose(check, check.crash, first)
    check.heal()
    check.remove("alice")
    assert "VALID" in check.verify()

    monkeypatch.setenv("MISTAKE", "reset")
    check, first, _ = start(hook=HOOK, probe=users.passes)
    lose(check, check.crash, first)
    assert f"`reset` at {first} finished before all clients were stopped" in conviction(check, check.heal)


def test_a_hook_with_a_list_passes_while_its_client_logs_in_elsewhere_during_a_partition(start):
    check, first, _ = start(hook=LISTING_HOOK, probe=users.passes)
    connection = (check.directory(first) / "alice").read_text()
    second = lose(check, check.cut_off, first)
    check.heal()
    check.move("alice", first)
    assert connection.startswith(first)
    assert wait_until((check.directory(first) / "alice").read_text).startswith(second)
    said = check.verify()
    assert "VALID" in said and "failed" not in said


def test_a_hook_that_stops_only_the_connection_of_the_binding(start, monkeypatch):
    monkeypatch.setenv("MISTAKE", "binding")
    check, _, second = start(hook=LISTING_HOOK, probe=users.passes)
    assert "stop every connection of `session_id`" in conviction(check, lambda: check.move("alice", second))


@pytest.mark.parametrize("probe", [users.passes, None])
def test_a_hook_whose_list_omits_a_client(check_gateway, monkeypatch, probe):  # noqa: F811 - the fixture
    monkeypatch.setenv("MISTAKE", "list")
    check = check_gateway(hook=LISTING_HOOK, probe=probe)
    assert "two successive lists did not show it" in conviction(check, lambda: check.add("alice"))


def test_a_run_without_clients_is_not_valid_and_leaves_no_daemon(check_gateway):  # noqa: F811 - the fixture
    check = check_gateway(users.StartsADaemon)
    daemons = [int((check.directory(node).with_suffix(".pid")).read_text()) for node in check.nodes]
    check.crash("vpn-1")
    os.kill(daemons[0], 0)  # It outlives its gateway.
    with pytest.raises(CouldNotCheck, match="no client was ever served"):
        check.verify()
    assert [pid for pid in daemons if is_alive(pid)] == []


def is_alive(pid):
    try:
        return bool(Path(f"/proc/{pid}/cmdline").read_bytes())
    except OSError:
        return False
