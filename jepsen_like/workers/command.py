"""The command `workers`, and what it prints."""

import asyncio
import os
import sys
import textwrap
import traceback
from collections.abc import Iterator, Sequence
from pathlib import Path

import click

from jepsen_like import store as runs
from jepsen_like.checkers.verdict import COMPARED_BY_KIND, Valid, Verdict, worst
from jepsen_like.commands import CRASH, EXAMPLES_SHOWN, FAIL, PASS, UNKNOWN
from jepsen_like.defects.handles import HANDLE_DEFECTS
from jepsen_like.history import Event
from jepsen_like.options import defect_option, opening_option
from jepsen_like.rules import tally
from jepsen_like.rules.handles import NOT_A_REGISTER, SURVIVOR, TWO_HANDLES
from jepsen_like.workers import outcome
from jepsen_like.workers.run import Run
from raftstore.system.time_options import Duration

TABLE_FILE = "rules.txt"
ENDINGS: dict[Valid, tuple[str, int]] = {True: ("PASS", PASS), False: ("FAIL", FAIL), "unknown": ("UNKNOWN", UNKNOWN)}
CLAIMS = {  # what a pass may say, and the comparisons that it takes
    "No session was seen with two live handles, and no saved value was lost.": (TWO_HANDLES, NOT_A_REGISTER),
    "No handle was seen live after end had returned for its life.": (SURVIVOR,),
}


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
@opening_option
@defect_option(HANDLE_DEFECTS)
def workers_command(time_limit: float, seed: int | None, store: Path, opening: bool, defect: str | None) -> None:
    """Check that real hosts never share a session or lose its value.

    The run opens with fixed scenes that try each rule of handles, with workers and with embedded hosts, and each
    setting of [sessions]. If one of them breaks a rule, the run ends there. A table shows how often each rule was
    tried, and whether it held.

    Then five processes with a WorkerHost run at three nodes. They log in, save, read, reconnect and end sessions, while
    workers are reloaded, workers and nodes are killed and paused, and nodes are cut off. No two handles of a session
    may be live at once, none may be live after end has returned for its life, and the value of each life must behave as
    a linearizable register. The verdict is unknown unless every kind of call and fault has occurred, and a session has
    gone to on_arrival after a reload interrupted its save.
    """
    seed = int.from_bytes(os.urandom(4), "big") if seed is None else seed
    click.echo(f"seed {seed}, repeat with: {replay_command(time_limit, seed, opening, defect)}")
    try:
        directory = runs.make_directory(store, "workers", is_test=False)
        run = Run(directory, seed, time_limit, opening, defect)
        asyncio.run(run.complete())
        status = conclude(run.events, run.obstacle, directory)
    except Exception:
        traceback.print_exc()
        sys.exit(CRASH)
    sys.exit(status)


def replay_command(time_limit: float, seed: int, opening: bool, defect: str | None) -> str:
    """Return the command that repeats a run."""
    words = [f"python -m jepsen_like workers --time-limit {time_limit:g} --seed {seed}"]
    if not opening:
        words.append("--no-opening")
    if defect is not None:
        words.append(f"--defect {defect}")
    return " ".join(words)


def conclude(events: Sequence[Event], obstacle: str, directory: Path) -> int:
    """Print what the run covered, its errors, the table of rules and the verdict. Returns the exit status."""
    values = outcome.judge(events, obstacle)
    rules = outcome.judge_rules(events, values)
    valid = worst([values.valid, rules.valid])
    if rules.kinds:  # The opening has ended the run, so there were no random faults to report.
        lines = [*_errors(rules, "Times count from the first scene."), *_incomplete(obstacle)]
    else:
        lines = [*_of_random_faults(events, values), *_incomplete(rules.why if rules.valid == "unknown" else "")]
    table = list(tally.lines(tally.rows_of(rules)))
    (directory / TABLE_FILE).write_text("".join(f"{line}\n" for line in table))
    word, status = ENDINGS[valid]
    for line in (*lines, *table, f"{word}: {directory}"):
        click.echo(line)
    return status


def _of_random_faults(events: Sequence[Event], verdict: Verdict) -> Iterator[str]:
    yield f"Covered: {', '.join(f'{count} x {what}' for what, count in outcome.covered(events).items())}."
    yield from _errors(verdict, "Times are those of history.jsonl.")
    yield from _incomplete(verdict.why)
    for claim, kinds in CLAIMS.items():
        if verdict.valid is True and all(verdict.stats[COMPARED_BY_KIND][kind] for kind in kinds):
            yield claim


def _errors(verdict: Verdict, about_times: str) -> Iterator[str]:
    for kind in verdict.kinds:
        yield f"{kind.total} x {kind.what.removesuffix('.')}. {about_times}"
        for example in kind.examples[:EXAMPLES_SHOWN]:
            what, _, steps = example.partition("\n")
            yield f"  {what}"
            yield from textwrap.indent(steps, "    ").splitlines()


def _incomplete(why: str) -> list[str]:
    return [f"Incomplete: {why}"] if why else []
