"""Tests of the benchmark's `gateways` part: its findings, its options, and a run with a handful of clients."""

import asyncio
import itertools
import json
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from rich.console import Console

from jepsen_like.bench.caller_process import BenchFailed
from jepsen_like.bench.command import bench_command
from jepsen_like.bench.trials import gateway_findings, gateway_site, gateways
from jepsen_like.tunnel.user import why_no_laboratory
from tests.support.effort import BUSY_TIMING


def run(trial, directory):
    return asyncio.run(trial.run(directory, lambda _text: None))


def printed(figures):
    console = Console(width=170)
    with console.capture() as capture:
        console.print(*gateway_findings.tables(json.loads(json.dumps(figures))))
    return capture.get()


@pytest.mark.real_clock
def test_a_handful_of_clients_is_imported_listed_and_taken_over(tmp_path):
    if why := why_no_laboratory():
        pytest.skip(why)
    chosen = tuple(name for name in gateways.MEASUREMENTS if name not in gateways.WITH_OWN_SITES)
    trial = gateways.GatewaysTrial((6,), ("shared",), chosen, BUSY_TIMING, settle_seconds=0.0, seconds=0.2, repeats=1)
    figures = run(trial, tmp_path).figures
    (row,) = figures["rows"]
    assert 1 == row["active"] <= row["moved"] <= row["initiations"] and row["cookie_replies"] == 0
    assert row["active_served_s"] > 0 and row["all_handshakes_s"] > 0
    assert 0 < row["import_command_s"] <= row["import_s"]
    assert all(row[name] > 0 for name in ("list_s", "list_json_s", "add_s", "change_ms", "resident_bytes"))
    assert len(row["rest_by_node"]["core_percent"]) == 3
    assert "clients that moved" in printed(figures)


@pytest.mark.real_clock
def test_the_cost_of_probes_is_the_difference_of_two_sites(tmp_path):
    if why := why_no_laboratory():
        pytest.skip(why)
    result = run(gateways.GatewaysTrial(measurements=("probes",), timing=BUSY_TIMING, seconds=1.0, repeats=1), tmp_path)
    probes = result.figures["probes"]
    with_probes, without = probes["with_probes_percent"], probes["without_probes_percent"]
    assert len(with_probes) == len(without) == 3 and min(with_probes + without) > 0
    [found] = result.findings
    assert found.measured == pytest.approx((sum(with_probes) - sum(without)) / 3)


async def test_the_last_route_gives_the_time_although_each_dump_misses_a_peer(monkeypatch):
    """A peer briefly leaves its device whenever its handshake initiation is retried."""
    clock = SimpleNamespace(now_s=0.0)
    routes = iter([0, 1, 2, 2, 2, 2])
    dumps = itertools.cycle([["a"], ["b"]])

    async def sleep(_seconds):
        clock.now_s += 1.0

    monkeypatch.setattr(gateway_site, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    monkeypatch.setattr(gateway_site, "asyncio", SimpleNamespace(sleep=sleep))
    site = SimpleNamespace(
        _keys={"a", "b"},
        _own_routes={"vpn-1": 0},
        _routes=lambda node_id: next(routes),
        peers=lambda node_id: next(dumps),
        processes={"vpn-1": SimpleNamespace(is_running=True)},
    )
    assert await gateway_site.GatewaySite.all_served_at(site, ["vpn-1"]) == 2.0
    assert clock.now_s == 3.0


def test_findings_come_from_their_own_mode_and_number_of_clients():
    rows = [
        {"mode": "shared", "clients": 250, "import_s": 99.0, "core_percent": 8.0},
        {"mode": "shared", "clients": 1_000, "import_s": 0.5},
        {"mode": "shared", "clients": 10_000, "import_s": 9.0, "active_served_s": 2.0, "core_percent": None},
        {"mode": "floating", "clients": 10_000, "all_handshakes_s": 4.0},
        {"mode": "floating", "clients": 16_000, "all_handshakes_s": 9.0},
    ]
    assert [(found.what, found.measured) for found in gateway_findings.findings(rows)] == [
        ("shared, 10,000 clients: imported and served", 9.0),
        ("shared, 10,000 clients: the same to the time of 1,000", 18.0),
        ("shared, 250 clients: share of a core at rest", 8.0),
        ("shared, 10,000 clients: active ones served after a power-off", 2.0),
        ("floating, 10,000 clients: all have a handshake", 4.0),
        ("floating, 16,000 clients: time until all have a handshake to that with 10,000", 2.25),
    ]


def test_what_the_machine_lacks_is_named(tmp_path, monkeypatch):
    trial = gateways.GatewaysTrial(measurements=("gate",))
    monkeypatch.setattr(gateways, "why_no_tunnel", lambda: "there is no /dev/net/tun")
    (found,) = run(trial, tmp_path).findings
    assert (found.measured, found.note) == (None, "there is no /dev/net/tun")


@pytest.mark.real_clock
def test_the_gate_is_measured_only_with_packets_that_pass_it(tmp_path, monkeypatch):
    if why := gateways.why_no_tunnel() or gateways.why_no_namespaces():
        pytest.skip(why)
    trial = gateways.GatewaysTrial(measurements=("gate",), gate_turns=3)
    figures = run(trial, tmp_path).figures
    assert figures["gate"]["ungated_ns"] > 0 and "what the filter of the port adds" in printed(figures)
    monkeypatch.setattr("jepsen_like.bench.trials.gate_cost.FOR_GOOD", 0)
    with pytest.raises(BenchFailed, match=r"only \d\d? of 3000 datagrams passed through the link `tunnel`"):
        run(trial, tmp_path)


@pytest.mark.parametrize(
    ("option", "value", "message"),
    [
        ("--clients", "0", "from 1 to"),
        ("--clients", "many", "comma-separated integers"),
        ("--mode", "balanced", "choose from shared, floating"),
        ("--beside", "/nowhere", "/nowhere is not a virtual environment"),
        ("--measure", "", "choose from import, rest"),
    ],
)
def test_a_wrong_option_is_explained(option, value, message):
    ended = CliRunner().invoke(bench_command, ["--parts", "gateways", option, value])
    assert ended.exit_code == 2
    assert message in ended.output
