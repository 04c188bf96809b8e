"""The command `workers`, and one run from start to verdict."""

from __future__ import annotations

import asyncio
import os
import random
import sys
import time
import traceback
from pathlib import Path

import click

from jepsen_like import history
from jepsen_like import store as runs
from jepsen_like.checkers.verdict import Valid, Verdict
from jepsen_like.cluster.cluster import ClusterError
from jepsen_like.commands import CRASH, EXAMPLES_SHOWN, FAIL, PASS, UNKNOWN, cancel_when_interrupted
from jepsen_like.scratch import scratch_directory
from jepsen_like.workers import outcome
from jepsen_like.workers.processes import WorkerProcesses
from jepsen_like.workers.schedule import NODES, next_round
from raftstore.system.time_options import Duration
from raftstore.testing.processes import NodeFailed

EXTRA_ROUNDS_MAX = 3  # after the time limit, while the run is too weak to pass. After these its verdict is unknown.
ENDINGS: dict[Valid, tuple[str, int]] = {True: ("PASS", PASS), False: ("FAIL", FAIL), "unknown": ("UNKNOWN", UNKNOWN)}


@click.command("workers")
@click.option(
    "--time-limit",
    type=Duration("s", 1, 3_600),
    default=60,
    show_default=True,
    help="How long to begin new rounds of faults, in seconds. A round has every kind of fault.",
)
@click.option("--seed", type=int, help="Seed for the faults and the calls. Random by default.")
@click.option(
    "--store",
    type=click.Path(path_type=Path),
    default=Path("store"),
    show_default=True,
    help="Directory in which runs are stored.",
)
def workers_command(time_limit: float, seed: int | None, store: Path) -> None:
    """Check that real workers never share a session or lose its value.

    Five processes with a WorkerHost run at three nodes. They log in, save, read, reconnect and end sessions, while
    workers are reloaded, workers and nodes are killed and paused, and nodes are cut off. No two handles of a session
    may be live at once, none may be live after end has returned for its life, and the value of each life must behave as
    a linearizable register. The verdict is unknown unless every kind of call and fault has occurred, and a session has
    gone to on_arrival after a reload interrupted its save.
    """
    seed = int.from_bytes(os.urandom(4), "big") if seed is None else seed
    click.echo(f"seed {seed}, repeat with: python -m jepsen_like workers --time-limit {time_limit:g} --seed {seed}")
    try:
        directory = runs.make_directory(store, "workers", is_test=False)
        verdict = asyncio.run(_run(directory, seed, time_limit))
    except Exception:
        traceback.print_exc()
        sys.exit(CRASH)
    sys.exit(_show(verdict, directory))


async def _run(directory: Path, seed: int, time_limit_s: float) -> Verdict:
    """Run and judge. The history and all logs stay in `directory`."""
    obstacle = ""
    with scratch_directory() as scratch:
        site = WorkerProcesses(scratch, directory, seed)
        work = asyncio.ensure_future(_inject_faults(site, seed, time_limit_s))
        cancel_when_interrupted(work)
        try:
            await work
        except (ClusterError, NodeFailed) as problem:
            obstacle = str(problem)
        except asyncio.CancelledError:
            obstacle = "the run was interrupted"
        finally:
            site.close()
            runs.keep_files(scratch, directory, NODES, with_data=False)
    events = site.events()
    history.write(directory / "history.jsonl", events)
    return outcome.judge(events, obstacle)


async def _inject_faults(site: WorkerProcesses, seed: int, time_limit_s: float) -> None:
    rng = random.Random(f"{seed}:faults")
    await site.start()
    began = time.monotonic()
    while (elapsed_s := time.monotonic() - began) < time_limit_s:
        click.echo(f"{elapsed_s:5.0f} s  a round of faults begins")
        await _inject_round(site, rng)
    for _ in range(EXTRA_ROUNDS_MAX):
        if not (why := outcome.why_too_weak(site.events())):
            break
        click.echo(f"Another round begins, because {why}.")
        await _inject_round(site, rng)
    await site.stop_workers()


async def _inject_round(site: WorkerProcesses, rng: random.Random) -> None:
    for fault in next_round(rng):
        await site.inject(fault)
        await site.settle()


def _show(verdict: Verdict, directory: Path) -> int:
    """Print the verdict with its reasons, and what the run covered. Returns the exit status."""
    click.echo(f"Covered: {', '.join(f'{count} x {what}' for what, count in verdict.stats.items())}.")
    for kind in verdict.kinds:
        click.echo(f"{kind.total} x {kind.what}. Times are those of history.jsonl.")
        for example in kind.examples[:EXAMPLES_SHOWN]:
            click.echo(f"  {example}")
    if verdict.why:
        click.echo(f"Incomplete: {verdict.why}")
    if verdict.valid is True:
        click.echo("No session was seen with two live handles, and no saved value was lost.")
        click.echo("No handle was seen live after end had returned for its life.")
    word, status = ENDINGS[verdict.valid]
    click.echo(f"{word}: {directory}")
    return status
