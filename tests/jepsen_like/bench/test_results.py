"""Tests of the reports that the benchmark writes about a made-up run."""

import json
from pathlib import Path
from typing import Any

import pytest

from jepsen_like.bench import command, plot, results
from jepsen_like.bench.histogram import HdrHistogram
from jepsen_like.bench.peers import etcd
from jepsen_like.bench.plan import BenchPlan, Case
from jepsen_like.bench.run import Usage, figures
from jepsen_like.cluster.installation import Installation

CASE = "transition/1/leader"
TURN = {"sync_op_ms": 0.1, "sync_op_idle_ms": 4.0, "sync_page_ms": 0.2, "tls_round_trip_ms": 0.1, "op_bytes": 75.0}
PLAN = BenchPlan(("raftstore", "other"), (Case("transition", 1, "leader"),), rounds=2, seconds=1, warm_up_seconds=0)


def row(peer: str, per_second: float, latency_us: int, **more: Any) -> dict[str, Any]:
    return {
        "round": 1,
        "peer": peer,
        "case": CASE,
        "ops": 10,
        "refused": 0,
        "failures": {},
        "per_second": per_second,
        "latency": HdrHistogram([latency_us * 1_000] * 10).as_json(),
        "cpu_us_per_op": 50.0,
        "node_cpu_us_per_op": 30.0,
        "syncs_per_op": None,
        "disk_bytes_per_op": 700.0,
        "wire_bytes_per_op": 400.0,
        "resident_bytes": {"n1": 3 << 20, "n2": 2 << 20, "n1 callers": 9 << 20},
        **more,
    }


def made_up() -> dict[str, Any]:
    rows = [row("raftstore", 900.0, 400), row("other", 300.0, 800), row("raftstore", 1_100.0, 400)]
    found = {"rows": rows, "limits": [TURN, {**TURN, "sync_op_ms": 0.3}], "problems": [], "trials": {}, "findings": []}
    return command.complete(PLAN, {}, {"gone": "apt-get install gone"}, found)


def entry(result: dict[str, Any], peer: str) -> dict[str, Any]:
    return next(one for one in result["summary"] if one["peer"] == peer)


def test_figures_are_medians_over_rounds() -> None:
    """Rates of 900 and 1100 per second give 1000. The latencies of all rounds are merged."""
    ours = entry(made_up(), "raftstore")
    assert (ours["per_second"], ours["rounds"], ours["ops"]) == (1_000.0, 2, 20)
    assert ours["p50_us"] == pytest.approx(400, rel=0.01)


def test_a_figure_that_one_round_lacks_has_no_median() -> None:
    """A median of the other rounds would look complete although it is not."""
    assert results.median([1.0, None, 3.0]) is None
    assert results.median([1.0, 2.0, 9.0]) == 2.0
    assert results.median([]) is None


def test_every_peer_is_compared_with_ours_and_with_the_floor() -> None:
    """The rates are 1000 and 300, and the p50s 400 and 800.

    800 us is four times a sync plus a round trip, at 100 us each.
    """
    other = entry(made_up(), "other")
    assert other["ours_to_its_rate"] == pytest.approx(1_000 / 300)
    assert other["ours_to_its_p50"] == pytest.approx(0.5, rel=0.02)
    assert other["floors"] == pytest.approx(4.0, rel=0.02)


def test_the_floor_is_the_fastest_sync() -> None:
    """Longer times may come from an idle CPU that woke up late. They are shown, but not used for comparisons."""
    limits = made_up()["limits"]
    assert (limits["sync_floor_ms"], limits["sync_op_ms"], limits["sync_op_idle_ms"]) == (0.1, pytest.approx(0.2), 4.0)
    assert results.floor_us("owns/1/leader", limits) is None


@pytest.mark.usefixtures("no_pictures")
def test_a_run_is_reported_as_a_table_and_as_json(tmp_path: Path) -> None:
    """The table names cases, peers and missing peers, and shows unknown values as a question mark.

    The JSON can be read back.
    """
    result = made_up()
    text = command.report(result, tmp_path)
    assert (tmp_path / "bench.txt").read_text() in text
    for said in (CASE, "1,000", "3.33", "?", "gone", "absent", "apt-get install gone"):
        assert said in text
    assert json.loads((tmp_path / "bench.json").read_text()) == result
    assert "bench.json" in text


@pytest.mark.real_clock
def test_a_run_is_drawn(tmp_path: Path) -> None:
    """If matplotlib is installed, the benchmark writes a PNG."""
    assert plot.write(made_up(), tmp_path / "bench.png") == ""
    assert (tmp_path / "bench.png").read_bytes().startswith(b"\x89PNG")


def test_without_matplotlib_the_report_says_how_to_get_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The other files are still written."""
    monkeypatch.setattr("importlib.util.find_spec", lambda _name: None)
    assert "pip install matplotlib" in command.report(made_up(), tmp_path)
    assert (tmp_path / "bench.json").exists()


def test_a_missing_program_is_named_with_its_package(monkeypatch: pytest.MonkeyPatch) -> None:
    """If etcd and Redis are not installed, the other peers are still measured."""
    monkeypatch.setenv("PATH", "")
    measured, absent = command.present(("raftstore", "etcd-wire", "redis", "pysyncobj"))
    assert list(measured) == ["raftstore", "pysyncobj"]
    assert absent == {"etcd-wire": "apt-get install etcd-server", "redis": "apt-get install redis-server"}


def install_etcd(version: str, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = directory / "etcd"
    program.write_text(f"#!/bin/sh\necho 'etcd Version: {version}'\necho 'Go Version: go1.24.0'\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(directory))


@pytest.mark.parametrize("version", ["3.5.16", "3.6.0-rc.1", "3.10.2", "4.0.0"])
def test_the_version_of_etcd_is_named(version: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install_etcd(version, tmp_path, monkeypatch)
    measured, _ = command.present(("etcd-wire",))
    assert measured["etcd-wire"].presence().version == version


@pytest.mark.parametrize("version", ["3.4.23", "2.9.0", "dev"])
def test_an_older_etcd_is_not_measured(version: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install_etcd(version, tmp_path, monkeypatch)
    measured, absent = command.present(("etcd-wire",))
    assert measured == {}
    assert f"is etcd {version}; put 3.5 or later first in PATH" in absent["etcd-wire"]


def test_a_missing_client_is_named_with_its_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If only the Python client for etcd is missing, only its rows are left out."""
    with_aetcd = ("etcd-aetcd", "etcd-lease", "etcd-asking")
    install_etcd("3.5.16", tmp_path, monkeypatch)
    monkeypatch.setattr(etcd.importlib.util, "find_spec", lambda _name: None)
    measured, absent = command.present((*with_aetcd, "etcd-wire"))
    assert (list(measured), absent) == (["etcd-wire"], dict.fromkeys(with_aetcd, "pip install aetcd"))


def test_another_installation_gets_the_chosen_hosts() -> None:
    measured, absent = command.present(("raftstore-host", "raftstore-worker"), [Installation("/opt/old", "0.10.0")])
    assert [name for name in measured if "old" in name] == ["raftstore (old)", "raftstore-host (old)"]
    assert absent == {}


def test_usage_per_op_covers_all_processes_between_two_samples() -> None:
    """Usage before the measurement does not count.

    If one process does not report a value, the sum is unknown.
    """
    answer = {"ops": 5, "refused": 1, "failures": {"Lost": 2}, "seconds": 0.5, "latency": HdrHistogram([7]).as_json()}
    before = Usage({"n1": 1.0, "n2": 2.0}, {"n1": 100, "n2": None}, 1_000, 10)
    after = Usage({"n1": 1.5, "n2": 2.5}, {"n1": 300, "n2": None}, 3_000, 30)
    report = figures([answer, answer], before, after)
    assert (report["ops"], report["refused"], report["failures"], report["per_second"]) == (10, 2, {"Lost": 4}, 20.0)
    assert (report["cpu_us_per_op"], report["syncs_per_op"], report["wire_bytes_per_op"]) == (100_000.0, 2.0, 200.0)
    assert report["disk_bytes_per_op"] is None
    assert report["node_cpu_us_per_op"] is None  # The callers run inside the nodes' processes.


def test_the_cpu_time_of_the_nodes_excludes_their_callers() -> None:
    answer = {"ops": 10, "refused": 0, "failures": {}, "seconds": 0.5, "latency": HdrHistogram([7]).as_json()}
    before = Usage({"n1": 1.0, "n1 callers": 2.0}, {}, None, None)
    after = Usage({"n1": 1.5, "n1 callers": 4.0}, {}, None, None)
    report = figures([answer], before, after)
    assert (report["cpu_us_per_op"], report["node_cpu_us_per_op"]) == (250_000.0, 50_000.0)
