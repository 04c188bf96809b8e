"""`raftstore status` reports each problem once and in full, and a witness gets an answer that suits its role."""

import json
import sys

import pytest

from raftstore.cli.main import main
from raftstore.errors import Unavailable
from raftstore.types import Reason
from tests.support.fake_node import first_map
from tests.support.statuses import lease_status

FAULT = "/etc/raftstore/server.key is not the key that 3 clients of 3 expect; copy the right file, and restart it"
UNFIT = {"clients": {}, "fitness": "unable", "trouble": FAULT}
JUST_STARTED = "the gateway has just started, and is not ready yet"
NOT_KNOWN = "the others do not know yet that it is healthy"
# A gateway that starts goes through these two states.
WAITING = UNFIT | {"trouble": JUST_STARTED, "ready": False, "not_ready": JUST_STARTED}
UNREPORTED = {"clients": {}, "fitness": "healthy", "trouble": None, "ready": False, "not_ready": NOT_KNOWN}


def status_with(cluster, *extras):
    cluster.maps.append(first_map())
    for node, extra in zip(cluster.nodes.values(), extras, strict=True):
        node.extra_status = extra
    return cluster.run("status").stdout


@pytest.mark.parametrize(
    "gateway",
    [
        UNFIT | {"ready": False, "not_ready": FAULT},
        UNFIT | {"warnings": [FAULT]},
        UNFIT | {"warnings": [f"still serving because no other gateway is known to be healthier, although {FAULT}"]},
        UNFIT | {"ready": False, "not_ready": FAULT, "warnings": [FAULT]},
    ],
)
def test_the_verdict_has_the_full_fault_and_no_remark_repeats_it(cluster, gateway):
    text = status_with(cluster, gateway, gateway, {"is_witness": True})
    assert text.splitlines()[-1] == f"The VPN may be down, because no gateway is healthy. At vpn-1 and vpn-2, {FAULT}."
    assert text.count(FAULT) == 1


@pytest.mark.parametrize("gateways", [(WAITING, WAITING), (UNREPORTED, WAITING), (UNREPORTED, UNREPORTED)])
def test_gateways_that_are_starting_are_not_called_unhealthy(cluster, gateways):
    text = status_with(cluster, *gateways, {"is_witness": True})
    assert text.endswith(
        "\n\nThe gateways are still starting, so the VPN may not be up yet. Check again in a few seconds.\n"
    )
    assert cluster.run("status").exit_code == 6


@pytest.mark.parametrize(
    "faulty",
    [UNFIT | {"ready": False, "not_ready": FAULT}, UNREPORTED | {"not_ready": f"{NOT_KNOWN} (the disk is full)"}],
)
def test_a_starting_gateway_does_not_hide_the_fault_of_another(cluster, faulty):
    text = status_with(cluster, UNREPORTED, faulty, {"is_witness": True})
    assert "The VPN may be down" in text and faulty["not_ready"] in text


def test_a_problem_reported_by_several_nodes_takes_one_line(cluster):
    warning = {"warnings": ["the MTU is too large"]}
    assert status_with(cluster, warning, warning, warning).count("the MTU is too large") == 1


def test_a_machine_problem_is_reported_once(cluster):
    found = {"name": "disk", "verdict": "problem", "detail": "the disk is read-only", "remedy": "Remount it."}
    assert status_with(cluster, {"doctor": [found]}, {}, {}).count("the disk is read-only") == 1


def test_sessions_with_the_same_problem_share_a_line(cluster):
    clients = {name: {"problem": "there is no route"} for name in "abcde"}
    lines = status_with(cluster, {"clients": clients}, {}, {}).splitlines()
    assert "vpn-1 cannot serve sessions a, b, c and 2 more: there is no route" in lines


@pytest.mark.parametrize("is_witness", [True, False])
def test_a_node_whose_release_is_too_old_is_told_to_upgrade(cluster, is_witness):
    current = {"level": 3, "level_max": 3}
    old = {"level": 2, "level_max": 2, "quorum": False, "ready": False, "is_witness": is_witness}
    verdict = status_with(cluster, current, current, old).splitlines()[-1]
    assert verdict == (
        "vpn-3 runs a release that supports protocol level 2 at most, but the cluster uses level 3. Upgrade vpn-3."
    )


def test_a_held_node_that_has_missed_the_rise_is_told_to_drop_its_hold(cluster):
    current = {"level": 5, "level_max": 5}
    held = {"level": 4, "level_max": 4, "level_hold": 4, "quorum": False, "ready": False}
    verdict = status_with(cluster, current, current, held).splitlines()[-1]
    assert verdict.endswith("the cluster uses level 5. Restart vpn-3 without RAFTSTORE_LEVEL_MAX.")


def test_a_witness_without_a_majority_gives_its_reason(cluster):
    witness = {"is_witness": True, "quorum": False, "ready": False, "not_ready": "NO_QUORUM: it has no leader"}
    assert status_with(cluster, {}, {}, witness).endswith("vpn-3 cannot serve now: NO_QUORUM: it has no leader.\n")


@pytest.mark.parametrize("command", ["drain", "undrain"])
@pytest.mark.parametrize("is_witness", [True, False])
def test_a_witness_has_nothing_to_drain(cluster, command, is_witness):
    async def refuse(**_options):
        raise Unavailable(Reason.LEASE_LOST, "vpn-3 has no lease")

    cluster.maps.append(first_map()._replace(level=3))
    node = cluster.nodes["vpn-3"]
    node.extra_status = {"is_witness": is_witness}
    node.drain = node.undrain = refuse
    result = cluster.run(command, "--node", "vpn-3")
    assert result.exit_code == (0 if is_witness else 3)
    assert ("vpn-3 is a witness" in result.output) == is_witness


@pytest.mark.parametrize("command", ["drain", "undrain"])
def test_a_witness_with_the_default_name_is_named_once(cluster, command):
    async def refuse(**_options):
        raise Unavailable(Reason.LEASE_LOST, "it has no lease")

    cluster.path.write_text(cluster.path.read_text().replace("vpn-3", "witness"))
    node = cluster.nodes["vpn-3"]
    node.extra_status = {"is_witness": True, "node": "witness"}
    node.drain = node.undrain = refuse
    assert cluster.run(command, "--node", "witness").stderr.startswith("witness only votes and owns no sessions")


def test_people_read_majority_where_programs_get_quorum(cluster):
    for node in cluster.nodes.values():
        node.leader = None
        node.extra_status = {"clients": {}}
    text = cluster.run("status", "--wide").stdout
    assert "quorum" not in text.lower() and text.count("no majority") == 6
    body = json.loads(cluster.run("status", "-o", "json").stdout)
    assert body["could_take_over"]["vpn-1"] == {"answer": "no", "reason": "no quorum"}


@pytest.mark.parametrize(("mode", "ending"), [("floating", ", and the virtual IP."), ("shared", ".")])
def test_only_a_terminal_is_told_what_the_sessions_of_gateways_are(cluster, capsys, monkeypatch, mode, ending):
    gateway = {"clients": {}, "mode": mode}
    assert "SESSIONS counts" not in status_with(cluster, gateway, gateway, gateway)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    main(["status", "--config", str(cluster.path)], standalone_mode=False)
    assert f"SESSIONS counts each enabled client, connected or not{ending}" in capsys.readouterr().out


@pytest.mark.parametrize(("release", "lacking"), [("0.10.0", ["level_hold"]), ("0.2.0", ["release", "voters"])])
def test_a_node_of_an_unsupported_release_is_named(cluster, monkeypatch, release, lacking):
    cluster.maps.append(first_map())
    node = cluster.nodes["vpn-1"]
    status = {key: value for key, value in (node.status() | {"release": release}).items() if key not in lacking}
    monkeypatch.setattr(node, "status", lambda: status)
    shown = " ".join(cluster.run("status").stdout.split())
    assert "vpn-1 cannot be asked: it runs a release before 0.11.0" in shown and "vpn-2 follower serves" in shown
    assert cluster.run("session", "list").exit_code == 0  # Another node answers.

    cluster.stop("vpn-2")
    cluster.stop("vpn-3")
    for command in (["status"], ["session", "list"]):
        result = cluster.run(*command)
        assert result.exit_code != 0 and "Use the command of the nodes' own release" in " ".join(result.output.split())


def test_a_restarted_node_that_has_not_joined_yet_is_no_longer_draining(cluster):
    restarted = {"incarnation": "b2", "ready": False, "not_ready": "it waits"}
    leases = {"nodes": [lease_status("vpn-1"), lease_status("vpn-2", live=False, draining=True)]}
    shown = status_with(cluster, leases, leases | restarted, leases)
    assert "vpn-2 cannot serve now: it waits" in shown
    assert "draining" not in shown and "undrain" not in shown
