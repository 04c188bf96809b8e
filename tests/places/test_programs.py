"""The announce programs and their checks, against mocks on the loopback address of a namespace without a route out."""

import pytest

from raftstore.wireguard.modes.announce import REPETITION
from tests.places.apis import Ec2, Hetzner, Interface
from tests.places.cloud import give_interface, install_program, recipe_settings, runner

pytestmark = pytest.mark.real_clock

OURS, THEIRS = Interface("02:00:00:00:00:01", "10.0.1.11"), Interface("02:00:00:00:00:02", "10.0.1.12")
SECRET = "aB3d" * 16
SECONDARY = {"address": "10.0.1.10", "ALLOCATION_ID": ""}
SLOW_NAME_SERVER = """
import socket, time

def answer(host, *rest, real=socket.getaddrinfo):
    time.sleep(5.5)
    with open(__file__ + ".log", "a") as log:
        print(host, file=log)
    return real("127.0.0.1", *rest)

socket.getaddrinfo = answer
"""


@pytest.fixture
def aws(stack, bare_host, tmp_path):
    give_interface(bare_host, OURS)
    api = Ec2(stack, bare_host, "127.0.0.1", lambda *_: None, {"eni-1": OURS, "eni-2": THEIRS})
    environment = recipe_settings("Across zones") | api.environment("vpn-1") | {"ENI": "eni-1"}
    return api, runner(bare_host, install_program("announce-aws", tmp_path), environment)


@pytest.fixture
def named_address(bare_host, tmp_path):
    """Give the host some names in its own mounts, and return the address of ours.test. Nothing is sent to any."""
    (tmp_path / "hosts").write_text("11.0.0.1 ours.test\n11.0.0.2 other.test\n127.0.1.1 inside.test\n")
    bare_host.run("mount", "--bind", str(tmp_path / "hosts"), "/etc/hosts")
    return "11.0.0.1"


@pytest.fixture
def slow_names(tmp_path):
    """The environment of a program whose lookups take longer than its timeouts."""
    (tmp_path / "sitecustomize.py").write_text(SLOW_NAME_SERVER)
    return {"PYTHONPATH": str(tmp_path)}


@pytest.fixture
def hetzner(stack, bare_host, tmp_path):
    give_interface(bare_host, OURS._replace(address="203.0.113.21"))
    api = Hetzner(stack, bare_host, "127.0.0.1", lambda _: None)
    (tmp_path / "token").write_text("\ufeffdummy\r\n")  # as an editor on Windows saves it
    environment = recipe_settings("Hetzner Cloud") | api.environment(1, tmp_path / "token")
    return api, runner(bare_host, install_program("announce-hetzner", tmp_path), environment)


def test_aws_associates_an_elastic_ip_again_only_if_it_has_left(aws):
    api, run = aws
    api.associated = "eni-2"
    assert run(**{REPETITION: "1"}) == run(**{REPETITION: "1"}) == ""
    assert (api.calls.count("AssociateAddress"), api.calls.count("ReplaceRoute")) == (1, 2)


def test_the_check_of_aws_changes_nothing_and_finds_a_missing_permission(aws):
    api, run = aws
    assert run(".check") == run(".check", **SECONDARY) == ""
    assert all(call.startswith("Describe") for call in api.calls)
    api.forbidden.add("ReplaceRoute")
    assert "UnauthorizedOperation" in run(".check")


@pytest.mark.parametrize(
    ("route", "is_public"),
    [
        ({"gatewayId": "vpce-1"}, True),  # a firewall
        ({"gatewayId": "igw-1", "state": "blackhole"}, False),
        ({"gatewayId": "vgw-1"}, False),
        ({"natGatewayId": "nat-1"}, False),
        ({"transitGatewayId": "tgw-1"}, False),
        ({"vpcPeeringConnectionId": "pcx-1"}, False),
    ],
)
def test_the_check_of_aws_judges_a_subnet_by_its_default_route(aws, route, is_public):
    api, run = aws
    api.default_route = route
    said = run(".check")
    assert said == "" if is_public else "no route to an internet gateway" in said


def test_aws_takes_over_despite_a_slow_name_server(aws, slow_names):
    api, run = aws
    assert run(**slow_names, AWS_ENDPOINT_URL="http://api.test:8000", ROUTE_TABLES="") == ""
    assert api.associated == "eni-1"


def test_aws_reports_a_silent_api(aws):
    api, run = aws
    api.is_hanging = True
    assert "timeout" in run()


@pytest.mark.parametrize(
    ("changed", "complaint"),
    [
        ({"ENI": "# later"}, "ENI is not set"),
        ({"AWS_DEFAULT_REGION": ""}, "AWS_DEFAULT_REGION is not set"),
        ({"RANGES": ""}, "RANGES is not"),
        ({"address": "2001:db8::10", "ALLOCATION_ID": ""}, "must be an IPv4 address"),
        ({"address": "vpn.example.org", "ALLOCATION_ID": ""}, "ALLOCATION_ID is not set"),
        ({"AWS_SESSION_TOKEN": f"{SECRET}\n{SECRET}"}, "AWS_SESSION_TOKEN must be"),
        ({"AWS_PROFILE": SECRET}, "$AWS_PROFILE"),
        *(
            ({name: SECRET}, f"{name} must be")
            for name in ("ENI", "ALLOCATION_ID", "ROUTE_TABLES", "RANGES", "AWS_DEFAULT_REGION", "AWS_ENDPOINT_URL")
        ),
    ],
)
def test_aws_names_a_wrong_setting_before_any_call_and_shows_no_secret(aws, changed, complaint):
    api, run = aws
    said = run(**changed)
    assert complaint in said and SECRET not in said
    assert api.calls == []


def test_aws_takes_over_with_the_permissions_of_release_0_5(aws):
    api, run = aws
    api.forbidden = {"DescribeNetworkInterfaces", "DescribeSubnets", "DescribeRouteTables"}
    assert (run(), api.associated) == ("", "eni-1")
    assert "DescribeNetworkInterfaces" in run(".check")
    assert "ALLOCATION_ID is the Elastic IP 203.0.113.10" in run(address="203.0.113.99")
    assert "its own ENI" in run(ENI="eni-2")
    assert "its own ENI" in run(ENI="eni-2", **{REPETITION: "1"})
    assert api.calls.count("ReplaceRoute") == 1


def test_aws_takes_over_although_no_read_is_answered(aws):
    api, run = aws
    api.silent = {"DescribeAddresses", "DescribeNetworkInterfaces"}
    assert (run(), api.associated) == ("", "eni-1")


def test_ranges_without_tables_fail_only_the_check_of_aws(aws):
    _, run = aws
    assert run(ROUTE_TABLES="") == ""
    assert "no route would move" in run(".check", ROUTE_TABLES="")


def test_aws_compares_an_elastic_ip_with_a_name_if_that_has_a_public_address(aws, named_address):
    api, run = aws
    api.elastic_ip = named_address
    assert "but the virtual IP is other.test" in run(address="other.test")
    assert "cannot resolve unknown.test" in run(".check", address="unknown.test")
    assert api.associated is None
    assert run(address="ours.test") == run(address="inside.test") == run(address="unknown.test") == ""


def test_hetzner_waits_for_a_lock_and_for_its_own_action(hetzner):
    api, run = hetzner
    api.server = 1
    api.start_action(2)  # The previous holder's request is still running.
    assert (run(), api.server) == ("", 1)
    assert ("POST", 201) in api.calls
    del api.calls[:]
    assert run() == run(**{REPETITION: "1"}) == ""
    assert api.calls == [("GET", 200)] * 2 + [("POST", 422)] + [("GET", 200)] * 4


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
    for token, complaint in (("readonly", "token_readonly"), ("old", "unauthorized"), ("secret\ndummy", "only the")):
        (tmp_path / "token").write_text(token)
        assert complaint in (said := run(".check")) and "secret" not in said
    (tmp_path / "token").write_text("dummy", encoding="utf-16")
    assert "saved as UTF-8" in run(".check")


@pytest.mark.parametrize("name", ["HCLOUD_TOKEN_FILE", "FLOATING_IP_ID", "SERVER_ID", "HCLOUD_ENDPOINT"])
def test_hetzner_names_a_wrong_setting_before_any_call_and_shows_no_token(hetzner, name):
    api, run = hetzner
    said = run(**{name: SECRET})
    assert f"{name} must be" in said and SECRET not in said
    assert api.calls == []


def test_hetzner_takes_settings_as_people_paste_them(hetzner, tmp_path):
    _, run = hetzner
    (tmp_path / "token #2").write_text('# for the VPN\r\n"dummy"\r\n')
    pasted = {"SERVER_ID": '"1" # vpn-1\r', "FLOATING_IP_ID": "\u00a07\u200b"}
    assert run(".check", HCLOUD_TOKEN_FILE=f"'{tmp_path}/token' # mode 600\r", **pasted) == ""
    assert run(".check", HCLOUD_TOKEN_FILE=f"{tmp_path}/token #2") == ""


@pytest.mark.parametrize("suffix", ["", ".check"])
def test_hetzner_refuses_another_server_and_another_address(hetzner, suffix):
    api, run = hetzner
    assert "SERVER_ID 2 is vpn-2, and not this machine" in run(suffix, SERVER_ID="2")
    assert "FLOATING_IP_ID is 203.0.113.10" in run(suffix, address="203.0.113.99")
    assert {method for method, _ in api.calls} == {"GET"}


def test_hetzner_compares_a_floating_ip_with_a_name_if_that_has_a_public_address(hetzner, named_address):
    api, run = hetzner
    api.floating_ip["ip"], api.server = named_address, 1
    assert "but the virtual IP is other.test" in run(address="other.test")
    assert "cannot resolve unknown.test" in run(".check", address="unknown.test")
    assert run(address="ours.test") == run(address="inside.test") == run(address="unknown.test") == ""


def test_the_check_of_hetzner_finds_a_floating_ip_that_cannot_come_here(hetzner):
    api, run = hetzner
    api.floating_ip |= {"ip": "2001:db8:7::/64", "type": "ipv6"}
    assert "Primary IP of type ipv6" in run(".check", address="2001:db8:7::1")
    api.servers[1]["public_net"]["ipv6"] = {"ip": "2001:db8:1::/64"}
    assert run(".check", address="2001:db8:7::1") == ""
    api.floating_ip["home_location"] = {"network_zone": "us-east"}
    assert "network zone us-east" in run(".check", address="2001:db8:7::1")
    api.floating_ip["blocked"] = True
    assert "blocked" in run(".check", address="2001:db8:7::1")


def test_hetzner_takes_over_despite_failing_reads_and_transient_errors(hetzner):
    api, run = hetzner
    api.troubles["GET"] = [(502, None)] * 2
    api.troubles["POST"] = [
        (502, None),
        (504, None),
        (502, "bad_gateway"),
        (504, "timeout"),
        (429, "rate_limit_exceeded"),
    ]
    assert (run(), api.server) == ("", 1)


@pytest.mark.parametrize("lost", [{"0": "silence"}, {"assign": "silence"}, {"assign": "close"}], ids=str)
def test_hetzner_takes_over_despite_lost_answers(hetzner, lost):
    api, run = hetzner
    api.lost = dict(lost)
    assert (run(), api.server, api.lost) == ("", 1, {})


def test_hetzner_waits_for_a_slow_name_server_only_once(hetzner, slow_names, tmp_path):
    """A lookup for each request would use up the time that the gateway allows."""
    _, run = hetzner
    assert run(".check", **slow_names, HCLOUD_ENDPOINT="http://api.test:8000/v1") == ""
    assert (tmp_path / "sitecustomize.py.log").read_text() == "api.test\n"


def test_hetzner_gives_up_after_five_retries_and_at_once_on_other_errors(hetzner):
    api, run = hetzner
    api.troubles["POST"] = [(502, None)] * 6 + [(500, None)] * 2
    assert "HTTP 502" in run()
    assert "HTTP 500" in run()
    assert api.troubles["POST"] == [(500, None)]
