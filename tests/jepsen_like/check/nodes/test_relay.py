"""`check --node` judges the example relay, which forwards over TCP and uses the recipe "Resume, or else log in"."""

import pytest

from jepsen_like.check.faults import DRAIN, PAUSE
from jepsen_like.check.nodes.outcome import LOGINS_UNCHECKED, STALE_PINGS_UNCHECKED
from tests.jepsen_like.check.nodes.node_checks import RELAY, RELAY_PROBE, check, relay, seed_that_begins_with

pytestmark = pytest.mark.real_clock

OPTIONS = ("--reattach", "--ping-previous", "--allow-new-login")


def check_relay(directory, node, *options):
    status, said = check(directory, *options, node=node, probe=RELAY_PROBE)
    return status, " ".join(said.split())


@pytest.mark.parametrize(
    "node", [RELAY, relay("WakesSlowly"), relay("StallsOnce")], ids=["as it is", "waking slowly", "stalling once"]
)
def test_the_relay_is_valid(node, tmp_path):
    status, said = check_relay(tmp_path, node, *OPTIONS)
    assert status == 0, said
    assert " VALID: " in said
    assert LOGINS_UNCHECKED in said
    assert STALE_PINGS_UNCHECKED not in said


def test_a_relay_that_forwards_without_checking_its_handles_is_caught(tmp_path):
    """After a pause its callback races with the queued packet, and wins now and then. So allow for several pauses."""
    more = ("--seed", seed_that_begins_with(PAUSE), "--time-limit", "200")
    status, said = check_relay(tmp_path, relay("TrustsOnRelease"), *OPTIONS, *more)
    assert status == 1, said
    assert "Likely mistake: Check the session's handle, or `owns()`, for each packet." in said


def test_the_conviction_of_a_new_login_names_the_option_that_allows_it(tmp_path):
    status, said = check_relay(tmp_path, RELAY, "--reattach", "--seed", seed_that_begins_with(DRAIN))
    assert status == 1, said
    assert "CONVICTED: an ended session was served." in said
    assert '"Resume, or else log in" in the manual, pass --allow-new-login.' in said


def test_a_relay_that_resumes_an_ended_session_is_caught_although_new_logins_are_allowed(tmp_path):
    status, said = check_relay(tmp_path, relay("ResumesEnded"), *OPTIONS, "--seed", seed_that_begins_with(DRAIN))
    assert status == 1, said
    assert "CONVICTED: an ended session was served." in said
    assert "--reattach --ping-previous --allow-new-login --time-limit 1" in said


def test_the_probe_reports_a_relay_that_keeps_sending_to_a_replaced_connection(tmp_path):
    status, said = check_relay(tmp_path, relay("KeepsSending"), *OPTIONS)
    assert status == 1, said
    assert "CONVICTED: a probe saw something wrong." in said
    assert "reported 'a packet from the inside host reached the client over its previous connection'." in said
