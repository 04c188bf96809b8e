"""Whatever `raftstore doctor` flags on a running gateway also appears in `raftstore status`."""

import asyncio
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from jepsen_like.tunnel.user import udp
from raftstore.doctor import Check, Verdict, examination, examine, watch
from raftstore.doctor.host_names import ResolvedNames
from raftstore.doctor.jobs import Job
from raftstore.doctor.tcp_ports import OTHER_PORT, OWN_PORT
from raftstore.manage.status.gateways import about_machines, remarks_on_machines
from raftstore.testing.waiting import wait_until
from tests.support.statuses import node_status

# A running gateway skips these jobs. Each has a test that shows how the status reports its fault instead.
SHOWN_BY = {
    "the gateway's start": "tests/gateway/test_gates.py",
    "the gateway's gate check": "tests/gateway/test_gate_bypass.py",
    "the gateway's own listener": "tests/wireguard/modes/test_balanced.py",
    "the gateway's link check": "tests/wireguard/kernel/test_address_conflicts.py",
    "the gateway that answers for the virtual IP": "tests/wireguard/kernel/test_address_conflicts.py",
    "the gateway's firewall check": "tests/wireguard/kernel/test_firewalls.py",
    "the gateway's conntrack check": "tests/wireguard/test_conntrack.py",
    "the stalls of the node's loop": "tests/manage/test_remarks.py",
    "the gateway's return path check": "tests/wireguard/test_restoring.py",
    OWN_PORT: "tests/wireguard/test_health_port.py",
    OTHER_PORT: "tests/doctor/test_watch.py",
}


@pytest.mark.real_clock
def test_a_running_gateway_runs_every_check_except_the_listed_ones(host, config, monkeypatch):
    """Every job reports a fault here, so a new job passes only if the gateway runs it too, or if it is listed above."""
    made = []

    def objecting(*arguments, **options):
        jobs = jobs_for(*arguments, **options)
        made[:] = jobs
        return [
            Job(job.name, lambda n=n: [Check("any", Verdict.PROBLEM, str(n))], job.shown_by)
            for n, job in enumerate(jobs)
        ]

    jobs_for = examination.jobs_for
    monkeypatch.setattr(examination, "jobs_for", objecting)
    monkeypatch.setattr(watch, "jobs_for", objecting)
    of_doctor = host.inside(lambda: examine(config, "vpn-2", timeout_s=60)).checks
    of_gateway = host.inside(lambda: watch.find_objections(config, "vpn-2", (), has_gate=True))
    assert len(of_gateway) > 10
    assert {made[int(check.detail)].shown_by for check in set(of_doctor) - set(of_gateway)} <= SHOWN_BY.keys()

    own = config.node("vpn-2")
    left_out = set()
    for mode in ("floating", "balanced"):
        settings = replace(config.wireguard, mode=mode, health_port=8080)
        two = replace(config, wireguard=settings, nodes=(own, replace(own, id="vpn-3")))
        options = {"has_gate": True, "needs_others": True, "timeout_s": 1}
        left_out |= {job.shown_by for job in jobs_for(two, [own], ResolvedNames(two, 60), (), **options)}
    assert left_out - {""} == SHOWN_BY.keys()
    assert all((Path(__file__).parents[2] / test).exists() for test in SHOWN_BY.values())


@pytest.mark.real_clock
def test_a_running_gateway_finds_faults_that_would_stop_its_next_start(host, config):
    def problems():
        found = host.inside(lambda: watch.find_objections(config, "vpn-2", (), has_gate=True))
        return {check.name for check in found if check.verdict is Verdict.PROBLEM}

    assert problems() == set()
    Path(config.wireguard.key).unlink()
    host.run("ip", "address", "del", "10.20.0.2/16", "dev", "eth1")
    assert problems() == {"key", "address"}
    Path(config.source).write_text("[wireguard")
    assert problems() == {"node"}


@pytest.mark.real_clock
def test_a_running_gateway_starts_programs_only_after_a_change(host, config, monkeypatch):
    kept = watch.NetworkFindings(config.wireguard)
    started = []
    run = subprocess.run
    monkeypatch.setattr(subprocess, "run", lambda command, **more: started.append(command) or run(command, **more))

    def objections():
        started.clear()
        found = host.inside(lambda: watch.find_objections(config, "vpn-2", (), has_gate=True, kept=kept))
        return " ".join(check.detail for check in found)

    def at_rest():
        wait_until(lambda: objections() is not None and not started)
        return objections()

    host.ip("route del default")
    assert "no IPv4 default route" in at_rest()
    host.ip("route add default via 203.0.113.254")
    assert "no IPv4 default route" not in objections()
    well = at_rest()
    with udp(host, "0.0.0.0", config.wireguard.port):
        assert "is in use" in objections()
    assert at_rest() == well
    host.run("tc", "qdisc", "add", "dev", "eth0", "ingress")
    assert "needs a qdisc" in objections()
    host.run("tc", "qdisc", "del", "dev", "eth0", "ingress")
    assert at_rest() == well
    source = Path(config.source)
    source.write_text(source.read_text().replace("10.20.128.0/24", "10.30.0.0/24"))
    assert objections() == well and started, "a range outside the LAN may have a route, so only lost replies count"


async def test_a_finding_counts_from_the_second_check_until_it_is_fixed(monkeypatch):
    for name in ("EVERY_S", "CONFIRM_AFTER_S", "WHILE_PROBLEM_S"):
        monkeypatch.setattr(watch, name, 0)
    full = [Check("disk", Verdict.PROBLEM, f"{free} MiB free") for free in (3, 2, 1)]
    rounds = [[full[0]], [], [full[0]], [full[1]], [full[2]], [], KeyError("a bug"), KeyError("a bug"), []]
    count = len(rounds)

    def find():
        found = rounds.pop(0) if rounds else []
        if isinstance(found, Exception):
            raise found
        return found

    failed = "the machine cannot be examined: KeyError('a bug')"
    notifications = asyncio.Queue()
    watching = asyncio.create_task(watch.watch(find, notifications.put_nowait))
    details = [" ".join(row["detail"] for row in await notifications.get()) for _ in range(count)]
    watching.cancel()
    assert details == ["", "", "", "2 MiB free", "1 MiB free", "", "", failed, ""]


def gateway(*objections, **keys):
    rows = [{"name": "any", "verdict": verdict, "detail": detail, "remedy": "Act."} for verdict, detail in objections]
    return node_status(doctor=rows, wall_ms=90_000, cluster_time_ms=1_000) | keys


def test_all_findings_are_reported_once_and_only_problems_raise_an_alarm():
    common = ("warning", "no NTP")
    statuses = {"a": gateway(common, ("problem", "no key")), "b": gateway(common, ("warning", "x"), warnings=["x; y"])}
    assert list(remarks_on_machines(statuses)) == ["At a, b: no NTP. Act.", "At a: no key. Act."]
    assert list(about_machines(statuses)) == ["The machine of a has a problem: no key. Act"]


def test_connections_and_clocks_are_judged_by_what_the_nodes_report():
    late = gateway(wall_ms=95_000, cluster_time_ms=6_000)  # It only responded later.
    assert list(remarks_on_machines({"a": gateway(peers=[{"node": "gone", "connected": False}]), "b": late})) == []
    witness = {key: value for key, value in gateway(wall_ms=97_000).items() if key != "doctor"}
    unlinked, ahead = remarks_on_machines({"a": gateway(peers=[{"node": "w", "connected": False}]), "w": witness})
    assert unlinked.startswith("At a: there is no connection to w.")
    assert ahead.startswith("At a: the clock of w is 7 s ahead.")
