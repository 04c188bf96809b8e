"""`raftstore bench` runs jepsen_like's benchmark as a subprocess, because raftstore never imports that package."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import click

from raftstore.cli.exits import Failure
from raftstore.compat.notices import print_once
from raftstore.system.time_options import Duration

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)


@click.command()
@click.option("--callers", type=click.IntRange(1), default=256, help="Callers for each node.")
@click.option("--seconds", type=Duration("s", 0.05, 600), default=5.0, help="How long each measurement lasts.")
@click.option("--kills", type=click.IntRange(0), default=3, help="How many outages of each kind to cause.")
@click.option("--same-loop", is_flag=True, help="Run the callers on the node's own event loop.")
@click.option("--output", "-o", type=click.Choice(["table", "json"]), default="table", help="The output format.")
def bench(callers: int, seconds: float, kills: int, same_loop: bool, output: str) -> None:
    """Deprecated. Measure three nodes on this machine with `jepsen_like bench`, and leave no files."""
    print_once("raftstore bench", "Use `jepsen_like bench --peers raftstore`.")
    arguments = ["--quick", "--concurrency", f"1,{callers}", "--seconds", str(seconds)]
    arguments += ["--peers", "raftstore-same-loop" if same_loop else "raftstore"]
    if kills:
        arguments += ["--parts", "comparison,outage", "--kills", str(kills)]
    with tempfile.TemporaryDirectory(prefix="raftstore-bench-") as store:
        exit_code = _run([*arguments, "--store", store])
        if exit_code != 0:
            raise Failure(f"`jepsen_like bench` exited with status {exit_code}. See the output above.")
        found = min(Path(store).glob("bench/*/bench.json"))
        if output == "json":
            click.echo(json.dumps(old_figures(json.loads(found.read_text()), callers), indent=2))
        else:
            click.echo(found.with_suffix(".txt").read_text(), nl=False)


def _run(arguments: list[str]) -> int:
    """Run the benchmark to completion. Signals are forwarded to it, so that it stops its nodes."""
    command = [sys.executable, "-P", "-m", "jepsen_like", "bench", *arguments]  # -P: not from the working directory
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as child:
        before = {number: signal.signal(number, lambda *_: child.terminate()) for number in STOP_SIGNALS}
        try:
            return child.wait()
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)


def old_figures(result: dict[str, Any], callers: int) -> dict[str, Any]:
    """Return the figures of a bench.json under the keys that this command has always printed.

    `owns()` involves no other node, so the benchmark measures it on the leader only. A single caller is measured on one
    node only, so with `--callers 1` the load figures are the leader's.
    """
    cases = {entry["case"]: entry for entry in result["summary"]}
    load = cases["transition/1/leader" if callers == 1 else f"transition/{callers}/all"]
    owns = cases["owns/1/leader"]
    single = {
        place: {
            "op": _latency(cases[f"transition/1/{place}"]),
            "read": _latency(cases[f"read/1/{place}"]),
            "owns_us": owns["p50_us"],
            "owned": owns["refused"] == 0,
        }
        for place in ("leader", "follower")
    }
    return {
        "cpus": result["machine"]["cpus"],
        "sync_p50_ms": result["limits"]["sync_page_ms"],
        "tls_round_trip_ms": result["limits"]["tls_round_trip_ms"],
        "single": single,
        "load": {
            "callers_per_node": callers,
            "transitions_per_second": load["per_second"],
            "cpu_us_per_transition": load["cpu_us_per_op"],
            "latency": _latency(load),
        },
        "leader_kills": [outage["first_ms"] for outage in result["trials"].get("outage", {}).get("killed", [])],
    }


def _latency(entry: dict[str, Any]) -> dict[str, float | None]:
    """Return the quantiles of one case in milliseconds. They are None if no operation finished in time."""
    in_us = {name: entry[f"{name}_us"] for name in ("p50", "p90", "p99", "max")}
    return {f"{name}_ms": None if value is None else value / 1_000 for name, value in in_us.items()}
