"""The announce programs and their checks, against mocks on the loopback address of a namespace without a route out."""

import subprocess

import pytest

from raftstore.wireguard.modes.announce import REPETITION
from tests.places.apis import Ec2, Hetzner
from tests.places.cloud import install_program, recipe_settings

pytestmark = pytest.mark.real_clock


def runner(host, program, environment):
    def run(suffix="", **changed):
        """Return the program's complaint, which is empty if it has succeeded."""
        command = [*host.enter, f"{program}{suffix}", "10.0.1.10", "vpn-1", *([] if suffix else ["1"])]
        done = subprocess.run(command, env=environment | changed, capture_output=True, text=True)
        assert (done.returncode != 0) == bool(done.stderr) and "Traceback" not in done.stderr, done.stderr
        return done.stderr

    return run


@pytest.fixture
def aws(stack, bare_host, tmp_path):
    api = Ec2(stack, bare_host, "127.0.0.1", lambda *_: None)
    environment = recipe_settings("Across zones") | api.environment("vpn-1")
    return api, runner(bare_host, install_program("announce-aws", tmp_path), environment)


@pytest.fixture
def hetzner(stack, bare_host, tmp_path):
    api = Hetzner(stack, bare_host, "127.0.0.1", lambda _: None)
    (tmp_path / "token").write_text("\ufeffdummy\r\n")  # as an editor on Windows saves it
    environment = recipe_settings("Hetzner Cloud") | api.environment(1, tmp_path / "token")
    return api, runner(bare_host, install_program("announce-hetzner", tmp_path), environment)


def test_aws_associates_an_elastic_ip_again_only_if_it_has_left(aws):
    api, run = aws
    api.associated = "eni-of-the-previous-holder"
    assert run(**{REPETITION: "1"}) == run(**{REPETITION: "1"}) == ""
    assert (api.calls.count("AssociateAddress"), api.calls.count("ReplaceRoute")) == (1, 2)


def test_the_check_of_aws_changes_nothing_and_finds_a_missing_permission(aws):
    api, run = aws
    assert run(".check") == run(".check", ALLOCATION_ID="") == ""
    assert api.calls == ["DescribeAddresses", "DescribeNetworkInterfaces"]
    api.forbidden.add("ReplaceRoute")
    assert "UnauthorizedOperation" in run(".check")


def test_aws_names_a_missing_setting_and_a_silent_api(aws):
    api, run = aws
    assert "ENI is not set" in run(ENI="")
    api.is_hanging = True
    assert "timeout" in run()


def test_hetzner_waits_for_a_lock_and_for_its_own_action(hetzner):
    api, run = hetzner
    api.server = 1
    api.start_action(2)  # The previous holder's request is still running.
    assert (run(), api.server) == ("", 1)
    assert ("POST", 201) in api.calls
    del api.calls[:]
    assert run() == run(**{REPETITION: "1"}) == ""
    assert api.calls == [("POST", 422), ("GET", 200), ("GET", 200)]


def test_hetzner_reports_a_failed_action_and_a_silent_api(hetzner):
    api, run = hetzner
    api.action_error = {"code": "action_failed", "message": "Action failed"}
    assert "action_failed" in run()
    api.is_hanging = True
    assert "timed out" in run()


def test_the_check_of_hetzner_changes_nothing_and_finds_wrong_settings(hetzner, tmp_path):
    api, run = hetzner
    assert (run(".check"), api.server) == ("", None)
    assert "not_found" in run(".check", SERVER_ID="9")
    for token, complaint in (("readonly", "token_readonly"), ("old", "unauthorized"), ("# secret\ndummy", "only the")):
        (tmp_path / "token").write_text(token)
        assert complaint in (said := run(".check")) and "secret" not in said
