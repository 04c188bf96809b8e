"""What `raftstore status` says when clients get no answers, or the holder of the virtual IP fails a probe."""

import json

import pytest

from tests.support.fake_node import first_map
from tests.support.statuses import address_status, lease_status, peer_status

PASSING = {"handshake": "passes", "tunnel": "passes", "forwarding": "passes"}
UNMEASURED = {"clients": {}, "fitness": "healthy", "trouble": None, "probed": PASSING}
FULL_TABLE = {"conntrack_full": ["vpn-1"]}
WHAT_TO_CHECK = "Check the servers, forwarding on the gateways, and the return path."
HANDSHAKES = "Compare their preshared keys, and check whether a filter drops the gateways' responses."
FILTERS = "With proxy ARP, also check for address filters in the switch or the hypervisor."
IF_ONLINE = "Silent clients may simply be offline. If they are not, check the network path to the gateways."
TROUBLE = "the probe from vpn-1 fails at the step forwarding; type iptables -P FORWARD ACCEPT"
DOUBTFUL = {"fitness": "doubtful", "trouble": TROUBLE, "warnings": [f"it goes on, although {TROUBLE}"]}


def gateway(unanswered=0, *, silent=0, is_answering=False, **probed):
    traffic = {"is_answering": is_answering, "unanswered_clients": unanswered, "silent_clients": silent}
    return UNMEASURED | {"traffic": traffic, "probed": PASSING | probed}


def holding(**more):
    return {"address": address_status(epoch=3) | more}


def arrange(cluster, first, second, *, sessions=(2, 2), second_is_live=True):
    """Create a witness and two gateways that own the given numbers of sessions."""
    cluster.maps.append(first_map())
    leases = [
        lease_status("vpn-1", sessions=sessions[0]),
        lease_status("vpn-2", live=second_is_live, sessions=sessions[1]),
    ]
    for node, status in zip(cluster.nodes.values(), (first, second, {"is_witness": True}), strict=True):
        node.extra_status = status | {"nodes": leases}


def causes_of(cluster):
    return json.loads(cluster.run("status", "-o", "json").stdout)["causes"]


def lines_of(cluster):
    return cluster.run("status").stdout.splitlines()


@pytest.mark.parametrize(
    ("first", "second", "is_outage"),
    [
        pytest.param(gateway(), gateway(), False, id="idle"),
        pytest.param(gateway(2), gateway(), True, id="two clients"),
        pytest.param(gateway(1), gateway(1), True, id="one client at each gateway"),
        pytest.param(gateway(5, is_answering=True), gateway(), False, id="another client is answered"),
        pytest.param(gateway(5), gateway(is_answering=True), False, id="another gateway answers"),
        pytest.param(gateway(1), gateway(), False, id="one client and passing probes"),
        pytest.param(gateway(1, forwarding="unknown"), gateway(), False, id="one client and an unknown step"),
        pytest.param(gateway(1, forwarding="closed"), gateway(), True, id="one client and a closed step"),
        pytest.param(gateway(1, forwarding="fails"), gateway(), True, id="one client and a failed step"),
        pytest.param(gateway(1, forwarding="disputed"), gateway(), True, id="one client and a disputed step"),
        pytest.param(gateway(1), gateway(forwarding="fails"), False, id="one client and a broken standby"),
        pytest.param(gateway(forwarding="closed"), gateway(), False, id="a closed step and no client"),
        pytest.param(gateway(silent=9), gateway(), False, id="a few silent clients"),
        pytest.param(gateway(1, silent=4), gateway(), False, id="one client and a few silent ones"),
        pytest.param(gateway(silent=5), gateway(silent=5), True, id="many silent clients"),
        pytest.param(gateway(silent=10), gateway(is_answering=True), False, id="silent and answered clients"),
        pytest.param(gateway(silent=1, handshake="disputed"), gateway(), True, id="silence and a disputed way in"),
        pytest.param(gateway(silent=4, tunnel="closed"), gateway(), False, id="silence and a closed step"),
        pytest.param(gateway(silent=4, forwarding="disputed"), gateway(), False, id="silence and an unrelated step"),
        pytest.param(gateway(silent=4), gateway(handshake="fails"), False, id="silence and a broken standby"),
        pytest.param(gateway(2), UNMEASURED, False, id="a gateway that does not measure may be answering"),
    ],
)
def test_clients_that_no_gateway_answers_are_an_outage(cluster, first, second, is_outage):
    arrange(cluster, first, second)
    result = cluster.run("status", "-o", "json")
    assert (result.exit_code, json.loads(result.stdout)["causes"]) == (
        (6, ["clients_unanswered"]) if is_outage else (0, [])
    )


@pytest.mark.parametrize(
    ("sessions", "is_live", "is_outage"),
    [(2, True, False), (0, True, True), (2, False, True)],
    ids=["it has clients", "it is a standby", "it is gone"],
)
def test_an_unreachable_gateway_may_be_answering_only_its_own_clients(cluster, sessions, is_live, is_outage):
    arrange(cluster, gateway(2), gateway(), sessions=(2, sessions), second_is_live=is_live)
    cluster.nodes["vpn-1"].extra_status["peers"] = [peer_status("vpn-2", connected=is_live)]
    cluster.stop("vpn-2")
    assert ("clients_unanswered" in causes_of(cluster)) == is_outage


def test_the_verdict_says_what_was_tried_and_what_to_check(cluster):
    arrange(cluster, gateway(3) | holding(home="vpn-1", tried=["vpn-1", "vpn-2"]), gateway())
    assert lines_of(cluster)[-2:] == [
        "vpn-1 holds the virtual IP.",
        "3 clients send requests and get no answer from any gateway. The virtual IP was tried at vpn-1, vpn-2 without "
        f"success. {WHAT_TO_CHECK}",
    ]


def test_clients_that_may_have_left_are_only_a_remark(cluster):
    arrange(cluster, gateway(silent=4) | holding(home="vpn-1", tried=["vpn-1", "vpn-2"], held_ms=20_000), gateway())
    assert lines_of(cluster)[-2:] == [
        "4 recently active clients do not respond to handshakes. The virtual IP was tried at vpn-1, vpn-2 without "
        f"success. {IF_ONLINE}",
        "The cluster serves.",
    ]


def test_the_verdict_does_not_claim_that_silent_clients_send(cluster):
    arrange(cluster, gateway(silent=1, handshake="disputed"), gateway())
    assert lines_of(cluster)[-1] == (
        "1 recently active client does not respond to handshakes. vpn-1 does not pass the probe at handshake. "
        f"{IF_ONLINE}"
    )


def test_the_verdict_names_a_closed_step(cluster):
    arrange(cluster, gateway(1, forwarding="closed"), gateway(forwarding="closed"))
    assert lines_of(cluster)[-1] == (
        "1 client sends requests and gets no answer from any gateway. vpn-1 does not pass the probe at forwarding. "
        f"{WHAT_TO_CHECK}"
    )


def test_the_verdict_suggests_a_move_unless_another_gateway_has_been_tried(cluster):
    arrange(cluster, gateway(2) | holding(), gateway())
    assert lines_of(cluster)[-1].endswith("To try another gateway, run `raftstore wireguard move --to vpn-2`.")
    cluster.nodes["vpn-1"].extra_status |= holding(tried=["vpn-1", "vpn-2"])
    assert "wireguard move" not in lines_of(cluster)[-1]


def test_a_move_after_clients_have_left_raises_no_alarm(cluster):
    arrange(cluster, gateway(), gateway() | holding(tried=["vpn-1"], held_ms=3_000))
    assert causes_of(cluster) == []


@pytest.mark.parametrize(
    ("named", "masquerade", "advice"),
    [
        ({"without_handshake": ["alice", "bob"]}, "false", f"No handshake completes for alice, bob. {HANDSHAKES}"),
        ({"without_reply": ["alice", "bob"]}, "true", f"No reply reaches alice, bob. {WHAT_TO_CHECK}"),
        (
            {"without_handshake": ["alice"], "without_reply": ["bob"]},
            "false",
            f"No handshake completes for alice. {HANDSHAKES} No reply reaches bob. {WHAT_TO_CHECK} {FILTERS}",
        ),
    ],
)
def test_the_verdict_names_each_kind_of_unanswered_client_with_its_advice(cluster, named, masquerade, advice):
    settings = {"settings": {"masquerade": masquerade}}
    first = gateway(2) | settings
    first["traffic"] |= named
    arrange(cluster, first, gateway() | settings)
    assert lines_of(cluster)[-1] == f"2 clients send requests and get no answer from any gateway. {advice}"


def test_a_trial_is_only_a_remark_when_the_clients_have_stopped_asking(cluster):
    arrange(cluster, gateway(), gateway() | holding(home="vpn-1", tried=["vpn-1"], held_ms=20_000))
    away, tried, verdict = lines_of(cluster)[-3:]
    assert away.startswith("The virtual IP will move back to vpn-1 once that gateway is healthy, unless vpn-2 answers")
    assert (tried, verdict) == ("The virtual IP was tried at vpn-1 without success.", "The cluster serves.")


@pytest.mark.parametrize("address", [{}, {"home": None, "tried": []}, {"home": "vpn-1", "tried": []}])
def test_a_virtual_ip_at_home_needs_no_remark(cluster, address):
    arrange(cluster, gateway() | holding(**address), gateway())
    assert [line for line in lines_of(cluster) if "virtual IP" in line] == ["vpn-1 holds the virtual IP."]


def test_a_failing_holder_is_reported_with_its_remedy_if_no_gateway_is_healthy(cluster):
    arrange(cluster, gateway() | DOUBTFUL, gateway(2, forwarding="fails") | DOUBTFUL | holding())
    lines = lines_of(cluster)
    assert lines[-1] == "The VPN may be down, because no gateway is healthy. At vpn-2, the probe fails at forwarding."
    assert f"vpn-1 and vpn-2 warn: it goes on, although {TROUBLE}" in lines
    assert lines[-2].startswith("2 clients send requests and get no answer")
    assert causes_of(cluster) == ["no_gateway_fit", "clients_unanswered", "gateway_warns"]


@pytest.mark.parametrize("step", ["forwarding", "return_path"])
@pytest.mark.parametrize("standby", [gateway(), {"clients": {}}], ids=["fit", "unknown"])
def test_a_failing_holder_is_reported_with_the_move_if_another_gateway_may_be_healthy(cluster, standby, step):
    """It still answers, as a resolver on the gateway does."""
    arrange(cluster, standby, gateway(is_answering=True, **{step: "fails"}) | DOUBTFUL | holding())
    lines = lines_of(cluster)
    assert lines[2].strip().endswith(f"no: the probe fails at {step.replace('_', ' ')}")
    assert lines[-1].startswith("The VPN may be down. vpn-2 holds the virtual IP, and fails the probe at")
    assert lines[-1].endswith(": raftstore wireguard move --to vpn-1")
    assert causes_of(cluster) == ["holder_fails_probe", "gateway_warns"]


@pytest.mark.parametrize(
    "holder", [gateway(forwarding="fails"), gateway(tunnel="fails") | DOUBTFUL], ids=["not its fault", "only pings"]
)
def test_other_failed_probes_of_the_holder_are_not_an_outage(cluster, holder):
    arrange(cluster, gateway(), holder | holding())
    assert "holder_fails_probe" not in causes_of(cluster)


def test_no_move_is_suggested_to_a_gateway_that_fails_the_same_step(cluster):
    arrange(cluster, gateway(forwarding="disputed"), gateway(forwarding="fails") | DOUBTFUL | holding())
    assert lines_of(cluster)[-1].endswith("fails the probe at forwarding. Fix what it reports.")
    assert causes_of(cluster) == ["holder_fails_probe", "gateway_warns"]


@pytest.mark.parametrize(
    ("survivor", "news"),
    [
        (gateway(is_answering=True) | holding(), "The VPN is up on vpn-1, with no standby. "),
        (gateway() | holding(), "vpn-1 is ready for clients, with no standby. "),
        (gateway(1) | holding(), ""),
        (gateway(is_answering=True) | holding(state="announcing"), ""),
        (gateway(is_answering=True) | holding() | {"warnings": ["the firewall drops packets"]}, ""),
    ],
    ids=["answering", "idle", "unanswered", "announcing", "warning"],
)
def test_after_a_failover_the_verdict_says_what_is_known_about_the_vpn(cluster, survivor, news):
    arrange(
        cluster, survivor | {"probed": dict.fromkeys(PASSING, "unknown")}, {}, sessions=(2, 0), second_is_live=False
    )
    cluster.stop("vpn-2")
    lines = lines_of(cluster)
    assert lines[1].strip().endswith("unknown: no other gateway is up to probe it")
    assert (
        lines[-1]
        == f"{news}vpn-2 is unreachable. If it is not running, run this on its machine: raftstore run --node vpn-2"
    )
    assert causes_of(cluster)[0] == "node_away"


@pytest.mark.parametrize(
    ("mode", "command"), [("floating", "wireguard move --to vpn-2"), ("balanced", "drain --node vpn-1")]
)
def test_a_full_conntrack_table_is_named_instead_of_other_suspects(cluster, mode, command):
    arrange(cluster, gateway(5) | FULL_TABLE | {"mode": mode}, gateway() | FULL_TABLE | {"mode": mode})
    assert causes_of(cluster) == ["conntrack_full", "clients_unanswered"]
    *_, verdict = lines = lines_of(cluster)
    assert "net.netfilter.nf_conntrack_max" in verdict and f"`raftstore {command}`" in verdict
    assert "Check the servers" not in " ".join(lines)


def test_one_node_that_knows_of_a_full_table_is_enough(cluster):
    arrange(cluster, gateway() | holding(), gateway() | FULL_TABLE)
    assert causes_of(cluster) == ["conntrack_full"]


def test_no_move_is_advised_if_all_tables_are_full(cluster):
    arrange(cluster, gateway() | {"conntrack_full": ["vpn-1", "vpn-2"]}, gateway())
    said = " ".join(lines_of(cluster))
    assert "table of vpn-1 is full" in said and "table of vpn-2 is full" in said and "To move" not in said


def test_a_full_table_at_a_standby_is_no_outage(cluster):
    arrange(cluster, gateway() | FULL_TABLE, gateway() | FULL_TABLE, sessions=(0, 2))
    assert causes_of(cluster) == ["gateway_warns"]
    assert "after a takeover" in lines_of(cluster)[-1]
