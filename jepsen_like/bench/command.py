"""The `bench` command: runs the parts of the benchmark, and saves and prints the results."""

import asyncio
import io
import os
import platform
import signal
import sys
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping
from pathlib import Path
from typing import Any

import click
from rich.console import Console

from jepsen_like.bench import calls, findings, plot, results
from jepsen_like.bench.parts import COMPARISON, PARTS, run_parts
from jepsen_like.bench.peers import PEERS, USUAL
from jepsen_like.bench.peers.base import Peer, cores
from jepsen_like.bench.peers.raftstore import of_installation
from jepsen_like.bench.plan import KINDS, BenchPlan, cases_of
from jepsen_like.bench.trials import gateway_findings, gateway_site, sized
from jepsen_like.bench.trials.gateways import MEASUREMENTS, MODES
from jepsen_like.bench.trials.pause_events import EVENTS
from jepsen_like.bench.trials.storm import DEATHS
from jepsen_like.cluster.installation import Installation
from jepsen_like.commands import timing_option
from jepsen_like.store import make_directory, write_json
from raftstore.system.time_options import Duration

CONCURRENCY = (1, 64, 256)
CALLERS_MAX = 4_096
CLIENTS_MAX = 500_000
# With hundreds of callers, the start and the end of a shorter measurement lower its rate.
FULL = {"rounds": 3, "seconds": 6.0, "warm_up_seconds": 1.0, "working_set": 100_000}
QUICK = {"rounds": 1, "seconds": 0.4, "warm_up_seconds": 0.2, "working_set": 0}
TABLE_WIDTH = 210
ALL = "all"
INTERRUPTED = 255

Callback = Callable[[click.Context, click.Parameter, Any], object]


def _names_among(choices: Collection[str]) -> Callback:
    """Return a parser for a comma-separated list of these names."""

    def read(_context: click.Context, _option: click.Parameter, value: str) -> tuple[str, ...]:
        names = tuple(dict.fromkeys(name.strip() for name in value.split(",") if name.strip()))
        unknown = [name for name in names if name not in choices]
        if unknown or not names:
            raise click.BadParameter(f"{', '.join(unknown) or 'nothing'}: choose from {', '.join(choices)}")
        return names

    return read


def _parts(_context: click.Context, _option: click.Parameter, value: str) -> tuple[str, ...]:
    """Return the parts that were requested, in execution order."""
    names = {name.strip() for name in value.split(",") if name.strip()}
    unknown = sorted(names - {*PARTS, ALL})
    if unknown or not names:
        raise click.BadParameter(f"{', '.join(unknown) or 'nothing'}: choose from {', '.join(PARTS)}, {ALL}")
    return PARTS if ALL in names else tuple(name for name in PARTS if name in names)


def _numbers_up_to(most: int) -> Callback:
    """Return a parser for a comma-separated list of numbers, which it sorts."""

    def read(_context: click.Context, _option: click.Parameter, value: str | None) -> tuple[int, ...] | None:
        if value is None:
            return None
        try:
            numbers = tuple(sorted({int(number) for number in value.split(",")}))
        except ValueError:
            raise click.BadParameter("expected comma-separated integers") from None
        if not all(1 <= number <= most for number in numbers):
            raise click.BadParameter(f"must be from 1 to {most}")
        return numbers

    return read


def _installations(_context: click.Context, _option: click.Parameter, given: tuple[str, ...]) -> list[Installation]:
    try:
        found = list(map(Installation.at, dict.fromkeys(given)))
    except ValueError as problem:
        raise click.BadParameter(str(problem)) from None
    if len({installation.name for installation in found}) < len(found):
        raise click.BadParameter("the directories need different names, because the tables are labeled with them")
    return found


@click.command("bench")
@click.option("--quick", is_flag=True, help="Run one short round of the main cases.")
@click.option(
    "--peers",
    default=",".join(USUAL),
    show_default=True,
    callback=_names_among(PEERS),
    help="The systems to measure, in this order.",
)
@click.option(
    "--beside",
    multiple=True,
    metavar="VENV",
    callback=_installations,
    help="A virtual environment with another release or build of raftstore. It alternates with this one in the parts "
    "comparison, storm, pauses, fleet, drain, restart and gateways. The comparison measures its low-level calls, and "
    "raftstore-host and raftstore-host-save if they are among the peers.",
)
@click.option(
    "--concurrency",
    default=",".join(map(str, CONCURRENCY)),
    show_default=True,
    callback=_numbers_up_to(CALLERS_MAX),
    help="Callers per node.",
)
@click.option("--seconds", type=Duration("s", 0.05, 600), help="How long each measurement lasts. [6; quick: 0.4]")
@click.option("--rounds", "round_count", type=click.IntRange(1, 100), help="Rounds per system. [3; quick: 1]")
@click.option(
    "--parts",
    default=COMPARISON,
    show_default=True,
    callback=_parts,
    help=f"What to run: {', '.join(PARTS)}, or {ALL}.",
)
@click.option(
    "--kills",
    type=click.IntRange(1, 1_000),
    help="How often each fault is repeated. [outage: 50, quick: 3; storm and lost-worker: 3, quick: 1]",
)
@click.option(
    "--deaths",
    default=",".join(DEATHS),
    show_default=True,
    callback=_names_among(DEATHS),
    help="What dies in the storm part: a follower or the leader with its workers, one worker, or an embedded follower.",
)
@click.option(
    "--events",
    default=",".join(EVENTS),
    show_default=True,
    callback=_names_among(EVENTS),
    help="What happens in the pauses part.",
)
@click.option("--soak-seconds", type=Duration("s", 1, 86_400), help="How long the soak lasts. [600; quick: 10]")
@timing_option
@click.option(
    "--sessions",
    type=click.IntRange(3_000, 2_000_000),
    help="How many sessions the scale, restart and drain parts create. [1000000, drain: 100000; quick: 20000]",
)
@click.option(
    "--working-set",
    type=click.IntRange(0, 1_000_000),
    help="How many sessions the transition-many case cycles through. 0 skips it. [100000; quick: 0]",
)
@click.option(
    "--clients",
    "client_counts",
    callback=_numbers_up_to(CLIENTS_MAX),
    help="Client counts. [gateways: 250,1000,10000, quick: 250; storm: 10000, quick: 1000; lost-worker: 50000, "
    "quick: 5000; pauses: 5000,50000, quick: 5000]",
)
@click.option(
    "--mode",
    "modes",
    default=",".join(MODES),
    show_default=True,
    callback=_names_among(MODES),
    help="Modes for the gateways part. The gate is measured in the first one.",
)
@click.option(
    "--measure",
    "measurements",
    default=",".join(MEASUREMENTS),
    show_default=True,
    callback=_names_among(MEASUREMENTS),
    help="What the gateways part measures. All but gate include the import.",
)
@click.option("--store", type=click.Path(file_okay=False, path_type=Path), default=Path("store"), show_default=True)
def bench_command(
    quick: bool,
    peers: tuple[str, ...],
    concurrency: tuple[int, ...],
    seconds: float | None,
    round_count: int | None,
    working_set: int | None,
    parts: tuple[str, ...],
    store: Path,
    **sizes: Any,
) -> None:
    """Benchmark raftstore against other systems.

    Each system runs three nodes on this machine, and they take turns. The machine's own limits are measured too. If a
    system is not installed, the output says how to get it. The results go to bench.json, bench.txt and bench.png in
    STORE/bench/TIME.

    The exit status is 0 if everything that is installed was measured, and 1 if a system or a trial failed.
    """
    if "gateways" in parts and max(sizes["client_counts"] or (0,)) > gateway_site.CLIENTS_MAX:
        limit = f"must be from 1 to {gateway_site.CLIENTS_MAX} for the gateways part"
        raise click.BadParameter(limit, param_hint="--clients")
    usual = QUICK if quick else FULL
    measured, absent = present(peers, sizes["beside"]) if COMPARISON in parts else ({}, {})
    if working_set is None:
        working_set = int(usual["working_set"])
    cases = cases_of(concurrency, few=quick, working_set=working_set)
    plan = BenchPlan(
        tuple(measured),
        tuple(case for case in cases if any(peer.supports(case) for peer in measured.values())),
        round_count or int(usual["rounds"]),
        seconds or usual["seconds"],
        usual["warm_up_seconds"],
    )
    trials = [sized(name, quick=quick, given=sizes) for name in parts if name != COMPARISON]
    console = Console(stderr=True, highlight=False)
    for name, missing in absent.items():
        console.print(f"{name} is not available: {missing}", markup=False)
    estimate_s = plan.estimate_seconds + sum(trial.estimate_seconds for trial in trials)
    console.print(f"{', '.join(parts)}: about {estimate_s:.0f} s, plus node startup")
    try:
        work = run_parts(plan, measured, trials, lambda text: console.print(text, markup=False))
        found = asyncio.run(_until_signal(work))
    except KeyboardInterrupt, asyncio.CancelledError:
        console.print("interrupted; nothing is left running")
        sys.exit(INTERRUPTED)
    result = complete(plan, measured, absent, found)
    click.echo(report(result, make_directory(store, "bench", is_test=False)))
    sys.exit(1 if result["problems"] else 0)


def present(names: tuple[str, ...], beside: Iterable[Installation] = ()) -> tuple[dict[str, Peer], dict[str, str]]:
    """Return the systems that can be measured here, and for each of the others what is missing."""
    chosen = [PEERS[name] for name in names]
    others = [peer for installation in beside for peer in of_installation(installation, chosen)]
    peers = {peer.name: peer for peer in (*chosen, *others)}
    found = {name: peer.presence() for name, peer in peers.items()}
    absent = {name: presence.missing for name, presence in found.items() if presence.version is None}
    return {name: peer for name, peer in peers.items() if name not in absent}, absent


async def _until_signal(work: Coroutine[Any, Any, dict[str, Any]]) -> dict[str, Any]:
    """Run the work until it finishes or a signal arrives. SIGTERM cleans up in the same way as Ctrl-C."""
    task = asyncio.create_task(work)
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    return await task


def complete(
    plan: BenchPlan, measured: Mapping[str, Peer], absent: Mapping[str, str], found: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the contents of bench.json."""
    limits = results.limits(found["limits"])
    summary = results.summary(found["rows"], limits)
    return {
        "machine": {
            "cpus": cores(),
            "system": f"{platform.system()} {platform.release()}",
            "python": platform.python_version(),
            "load_average": os.getloadavg()[0],
        },
        "plan": {
            "rounds": plan.rounds,
            "seconds": plan.seconds,
            "cases": [case.name for case in plan.cases],
            "working_set": max((case.sessions for case in plan.cases), default=0),
            "kinds": KINDS,
        },
        "peers": {name: {"version": peer.presence().version, "about": peer.about} for name, peer in measured.items()},
        "absent": dict(absent),
        "limits": limits,
        "calls": calls.rows(summary),
        "summary": summary,
        "figures": findings.figures([*findings.reconnect_costs(summary), *found["findings"]]),
        "trials": dict(found["trials"]),
        "problems": list(found["problems"]),
        "limits_by_turn": list(found["limits"]),
        "rows": list(found["rows"]),
    }


def report(result: Mapping[str, Any], directory: Path) -> str:
    """Write the files of a run. Returns the tables as text, and where the files are."""
    text = io.StringIO()
    console = Console(file=text, width=TABLE_WIDTH, highlight=False)
    of_gateways = gateway_findings.tables(result["trials"].get("gateways", {}))
    for table in [*results.tables(result), *of_gateways, *findings.tables(result["figures"])]:
        console.print(table)
    (directory / "bench.txt").write_text(text.getvalue())
    write_json(directory / "bench.json", result)
    why = plot.write(result, directory / "bench.png")
    drawn = "bench.png" if not why else f"no plot: {why}"
    return f"{text.getvalue()}\n{directory}: bench.txt, bench.json, {drawn}"
