"""`raftstore wireguard probe` against a stock WireGuard server."""

import json
from dataclasses import replace

import pytest
from click.testing import CliRunner

from raftstore.cli.main import main
from raftstore.manage.wireguard import probing
from raftstore.testing.network import INSIDE, PORT
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients.keys import new_key, new_preshared_key, public_key
from tests.wireguard.probe.plain_server import OUTER, TUNNEL

pytestmark = pytest.mark.real_clock

ALL_PINGS = ("--tunnel-address", ",".join(TUNNEL.values()), "--ping", INSIDE[0], "--ping", INSIDE[1])
BRIEFLY = ("--timeout", "400ms")  # for probes in which no step can pass
SOON = ("--timeout", "3")  # for probes in which some steps pass


def run(host, text, *options):
    arguments = ["wireguard", "probe", "-", *options]
    return host.inside(lambda: CliRunner().invoke(main, arguments, input=text, catch_exceptions=False))


def probe(server, text, *options):
    """Return the exit status and the report of a probe from the near host."""
    done = run(server.net.near, text, "-o", "json", *options)
    report = json.loads(done.stdout)
    assert report["passed"] == (done.exit_code == 0)
    return done.exit_code, report


def results(report):
    return [step["result"] for step in report["steps"]]


@pytest.mark.parametrize("endpoint", [f"{OUTER[4]}:{PORT}", f"[{OUTER[6]}]:{PORT}"])
def test_all_steps_pass(server, endpoint):
    status, report = probe(server, server.add_client(new_preshared_key()).file(endpoint), *ALL_PINGS)
    assert status == 0
    assert [(step["step"], step["target"]) for step in report["steps"]] == [
        ("handshake", endpoint),
        *(("tunnel", address) for address in TUNNEL.values()),
        *(("forwarding", address) for address in INSIDE),
    ]
    assert all(step["result"] == "passed" and step["rtt_ms"] > 0 for step in report["steps"])


def test_a_handshake_alone_says_what_it_has_not_tried(server):
    client = server.add_client()
    done = run(server.host, client.file(f"localhost:{PORT}"))
    assert done.exit_code == 0
    assert "Forwarding was not tested" in done.stdout
    wait_until(lambda: server.last_handshake(client) > 0)


@pytest.mark.parametrize("endpoint", [OUTER[4], OUTER[6], f"[{OUTER[6]}]", f"{OUTER[4]}:{PORT}"])
def test_the_option_replaces_the_endpoint_and_keeps_its_port(server, endpoint):
    assert probe(server, server.add_client().file(f"203.0.113.99:{PORT}"), "--endpoint", endpoint)[0] == 0


@pytest.mark.parametrize(
    "wrong", [{"private_key": new_key()}, {"server_key": public_key(new_key())}], ids=["client", "server"]
)
def test_a_wrong_key_fails_at_the_handshake(server, wrong):
    status, report = probe(server, replace(server.add_client(), **wrong).file(), *ALL_PINGS, *BRIEFLY)
    assert (status, results(report)) == (1, ["failed", *4 * ["skipped"]])
    assert "unknown or disabled, or PublicKey" in report["steps"][0]["problem"]


def test_a_different_preshared_key_is_named(server):
    client = replace(server.add_client(new_preshared_key()), preshared_key=None)
    status, report = probe(server, client.file(), *SOON)
    assert status == 1
    assert "a different preshared key" in report["steps"][0]["problem"]


@pytest.mark.parametrize(
    ("endpoint", "problem"),
    [(f"{OUTER[4]}:9", "Connection refused"), ("192.0.2.1", "Network is unreachable"), ("gw.invalid", "The lookup of")],
)
def test_network_errors_are_passed_on(server, endpoint, problem):
    status, report = probe(server, server.add_client().file(), "--endpoint", endpoint, *BRIEFLY)
    assert status == 1
    assert problem in report["steps"][0]["problem"]


def test_each_ping_has_its_own_result(server):
    server.filter("forward", "meta nfproto ipv4 drop; reject with icmpv6 admin-prohibited")
    status, report = probe(server, server.add_client().file(), *ALL_PINGS, *SOON)
    assert (status, results(report)) == (6, [*3 * ["passed"], "failed", "failed"])
    assert "the return path" in report["steps"][3]["problem"]
    assert report["steps"][4]["problem"] == f"{TUNNEL[6]} reports: administratively prohibited."


def test_lost_packets_raise_no_alarm(server):
    server.filter("input", f"udp dport {PORT} @th,64,8 1 numgen inc mod 1000 < 2 drop")  # the first two initiations
    server.filter("forward", "icmp type echo-reply numgen inc mod 1000 < 3 drop")
    status, report = probe(server, server.add_client().file(), "--ping", INSIDE[0], *SOON)
    assert status == 0
    handshake, forwarding = report["steps"]
    assert handshake["tries"] >= 3
    assert forwarding["tries"] >= 4


def test_a_session_that_ends_after_the_handshake_is_replaced(server, monkeypatch):
    """That happens when a gateway in `balanced` mode fetches the client."""
    client = server.add_client()
    ping = probing._ClientProbe.ping

    def ping_without_session(self, pings):
        server.set_peer(client)
        return ping(self, pings)

    monkeypatch.setattr(probing._ClientProbe, "ping", ping_without_session)
    status, report = probe(server, client.file(), "--ping", INSIDE[0], *SOON)
    assert status == 0
    assert report["steps"][1]["tries"] > 1


def test_a_server_under_load_passes_with_a_cookie(server):
    def passes_under_load():
        status, report = probe(server, server.add_client().file(), *ALL_PINGS)
        assert status == 0
        return report["under_load"]

    with server.under_load():
        wait_until(passes_under_load)
