"""The benchmark alternates with the last release (`--beside`), so its callers must work with that too."""

import asyncio
import json
import shlex
import sys

from click.testing import CliRunner

from jepsen_like.bench.command import bench_command, present
from jepsen_like.bench.plan import BenchPlan, Case
from jepsen_like.bench.run import in_directory, rounds
from jepsen_like.bench.trials.storm import Storm
from jepsen_like.cluster.installation import Installation


def environment_of(tree, directory):
    """Return a fake virtual environment with this release. It records the modules that it runs."""
    python = directory / "bin" / "python"
    python.parent.mkdir(parents=True)
    release = shlex.quote(str(tree.path))
    lines = ["#!/bin/sh", "shift  # the option that would hide PYTHONPATH or the working directory"]
    lines.append(f'[ "$2" = raftstore ] || echo "$2" >> {shlex.quote(str(directory / "started"))}')
    lines.append(f'PYTHONPATH=${{PYTHONPATH:+$PYTHONPATH:}}{release} exec {shlex.quote(sys.executable)} -P "$@"')
    python.write_text("\n".join(lines))
    python.chmod(0o755)
    return str(directory)


def test_a_release_alternates_with_this_one(last_release, tmp_path):
    other = environment_of(last_release, tmp_path / "old")
    options = ["--peers", "raftstore", "--beside", other, "--concurrency", "1", "--seconds", "0.1", "--quick"]
    ended = CliRunner().invoke(bench_command, [*options, "--store", str(tmp_path)])
    assert ended.exit_code == 0, ended.output
    result = json.loads((tmp_path / "bench" / "latest" / "bench.json").read_text())
    measured = {entry["peer"] for entry in result["summary"] if entry["case"] == "transition/1/leader" and entry["ops"]}
    assert measured == {"raftstore", "raftstore (old)"}
    assert (tmp_path / "old" / "started").read_text().split() == ["jepsen_like.bench.host"] * 3


def test_a_storm_runs_with_the_nodes_and_workers_of_a_release(last_release, tmp_path):
    other = Installation.at(environment_of(last_release, tmp_path / "old"))
    storm = Storm([20], kills=1, deaths=["worker"], idle_clients=5, spread_seconds=0.1, beside=[other])
    result = asyncio.run(in_directory(lambda directory: storm.run(directory, lambda _text: None)))
    assert {name: one["never_back"] for name, (one,) in result.figures.items()} == {
        "worker/20": 0,
        "worker/20 (old)": 0,
    }


def test_the_calls_of_a_releases_host_are_measured(last_release, tmp_path):
    other = Installation.at(environment_of(last_release, tmp_path / "old"))
    peers, _ = present(("raftstore-host", "raftstore-host-save"), [other])
    cases = tuple(Case(kind, 2, "all") for kind in ("transition", "roam", "login"))
    hosts = ("raftstore-host (old)", "raftstore-host-save (old)")
    found = asyncio.run(rounds(BenchPlan(hosts, cases, 1, 0.1, 0.05), peers, lambda _text: None))
    assert found["problems"] == []
    assert [row["peer"] for row in found["rows"]] == [hosts[0]] * 3 + [hosts[1]]
    assert all(row["ops"] > 0 and row["refused"] == 0 and row["failures"] == {} for row in found["rows"])
    assert (tmp_path / "old" / "started").read_text().split() == ["jepsen_like.bench.host"] * 6
