"""The `jepsen_like sim` and `jepsen_like mutants` commands."""

import json
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import click

from jepsen_like.checkers.compose import CHECKERS
from jepsen_like.checkers.verdict import unchecked_kinds
from jepsen_like.history_values import with_seconds
from jepsen_like.report import write_report
from jepsen_like.sim.detection.findings import FINDINGS
from jepsen_like.sim.detection.replay import TABLE, replay_all, search, share_of
from jepsen_like.sim.mutants import MUTANTS, mode_of
from jepsen_like.sim.mutants.host import CLAIM_MUTANTS, END_MUTANTS, HOST_MUTANTS
from jepsen_like.sim.mutants.workers import OVERLOAD_MUTANTS
from jepsen_like.sim.plans.extras import CLAIMS, ENDS, EXTRAS, OVERLOAD
from jepsen_like.sim.plans.plan import describe, shrink
from jepsen_like.sim.run import Options, Result, plan_of, run_plan, run_seed, run_seeds
from jepsen_like.sim.schedules import SCHEDULES, run_schedule
from raftstore import IS_COMPILED, __version__
from raftstore.config.tables import MODES
from raftstore.excerpts import abridged
from raftstore.system.time_options import Duration
from raftstore.system.wording import counted

PASSED, FAILED, UNKNOWN, BAD_ARGUMENTS = 0, 1, 2, 254
NO_EXTRAS = "nothing"


class SeedRange(click.ParamType):  # type: ignore[type-arg]  # generic in newer releases only
    """`A:B`, the seeds from A (inclusive) to B (exclusive)."""

    name = "A:B"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> range:
        first, colon, end = str(value).partition(":")
        if not colon or not first.isdigit() or not end.isdigit() or int(end) <= int(first):
            self.fail(f"{value!r} is not of the form A:B, where A and B are integers and A < B", param, ctx)
        return range(int(first), int(end))


SEEDS = SeedRange()
time_limit_option = click.option(
    "--time-limit",
    type=Duration("s", 3, 3600, whole=True),
    default=60,
    show_default=True,
    help="Duration of each run, in virtual seconds.",
)


@click.command()
@click.option("--seed", type=click.IntRange(min=0), help="Run a single seed.")
@click.option("--seeds", type=SEEDS, help="Run the seeds from A (inclusive) to B (exclusive).")
@click.option(
    "--jobs", type=click.IntRange(1, 64), default=1, show_default=True, help="Number of seeds to run in parallel."
)
@time_limit_option
@click.option(
    "--mutant",
    type=click.Choice(sorted(MUTANTS)),
    metavar="NAME",
    help='Plant a known defect in the code under test. See "Planted defects" in the manual for the list.',
)
@click.option(
    "--policy",
    type=click.Choice(["deny", "terminate"]),
    help="Override the partition policy that the seed chooses.",
)
@click.option("--workload", type=click.Choice(["mix", "sticky", "gateway"]), default="mix", show_default=True)
@click.option(
    "--mode",
    type=click.Choice(MODES),
    help="Override the gateway mode that the seed chooses. Requires --workload gateway.",
)
@click.option(
    "--gateway-timing",
    is_flag=True,
    help="Use the gateway timing instead of the seed's. With --short-lease, use the `dedicated` timing.",
)
@click.option(
    "--short-lease",
    is_flag=True,
    help="Enable the in-memory short lease, and occasionally stall all disks.",
)
@click.option(
    "--with",
    "extras",
    type=click.Choice([*EXTRAS, NO_EXTRAS]),
    multiple=True,
    help="Add this extra instead of those that the seed chooses: short event loop stalls, servers on "
    "SessionHost, worker processes, workers under overload, logins with replace=False, calls of end, servers that "
    "cancel their tasks, notices of a drain, calls of rebind, cloned machines, a rolling upgrade, or the default limit "
    "for a stall. May be repeated.",
)
@click.option("--beyond-drift", is_flag=True, help="Let clocks drift beyond the configured bound, to see what breaks.")
@click.option("--shrink", "shrinks", is_flag=True, help="After a failure, search for a smaller plan that still fails.")
@click.option(
    "--store",
    type=click.Path(file_okay=False),
    help="Save the history and the verdict of every failing seed in this directory.",
)
@click.option("--commit", help="The commit or version at which the seed failed. Warns if the current one differs.")
def sim(
    seed: int | None,
    seeds: range | None,
    jobs: int,
    time_limit: int,
    mutant: str | None,
    policy: str | None,
    workload: str,
    mode: str | None,
    gateway_timing: bool,
    short_lease: bool,
    extras: tuple[str, ...],
    beyond_drift: bool,
    shrinks: bool,
    store: str | None,
    commit: str | None,
) -> None:
    """Simulate whole clusters in one process, on virtual time. The seed determines everything that happens.

    The exit status is 0 if all seeds passed, 1 if any failed or crashed, 2 if a result is unknown, 254 if the
    arguments are invalid, and 255 if the command itself crashed.
    """
    if seed is not None and seeds is not None:
        raise click.UsageError("specify either --seed or --seeds, not both")
    if mode is not None and workload != "gateway":
        raise click.UsageError("--mode requires --workload gateway")
    chosen = seeds if seeds is not None else range(seed or 0, (seed or 0) + 1)
    if commit is not None and commit != (here := commit_id()):
        click.echo(f"The current code is at {here}, but the seed failed at {commit}. The run may differ.", err=True)
    options = Options(time_limit, policy, workload, mutant, beyond_drift, mode, gateway_timing, short_lease)
    if extras:
        options = options._replace(extras=tuple(name for name in extras if name != NO_EXTRAS))
    sys.exit(_run(chosen, options, jobs, shrinks, store))


def _run(seeds: range, options: Options, jobs: int, shrinks: bool, store: str | None) -> int:
    began = time.monotonic()
    worst = PASSED
    faults = events = 0
    fault_kinds: set[str] = set()
    compared: dict[str, Counter[str]] = {name: Counter() for name in sorted(CHECKERS)}
    bar = click.progressbar(length=len(seeds), label="Simulating", show_pos=True, file=sys.stderr)
    with bar:
        for result in run_seeds(seeds, options, jobs):
            bar.update(1)
            faults += result.stats["faults"]
            events += result.stats["events"]
            if result.valid is not True:
                worst = FAILED if result.valid is False or worst == FAILED else UNKNOWN
                _report_failure(result, options, shrinks, store)
                continue
            fault_kinds.update(result.stats["fault_kinds"])
            for name, counts in result.compared.items():
                compared[name].update(counts)
            if len(seeds) == 1:
                click.echo(result.line())
    took = time.monotonic() - began
    if worst == PASSED:
        click.echo(f"  Kinds of faults drawn: {', '.join(sorted(fault_kinds)) or 'none'}")
        _report_checks(compared)
    word = {PASSED: "passed", FAILED: "FAILED", UNKNOWN: "unknown"}[worst]
    click.echo(
        f"{word}: {counted(len(seeds), 'seed')}, {counted(faults, 'fault')}, {events} events in {took:.1f} s "
        f"({len(seeds) / took:.2f} seeds/s)"
    )
    return worst


def _report_checks(compared: Mapping[str, Counter[str]]) -> None:
    """Print which checkers have compared something in any seed, and what no seed has given them."""
    checked = [name for name, counts in compared.items() if counts.total()]
    click.echo(f"  Checked: {', '.join(checked)}")
    for name in checked:
        if unchecked := unchecked_kinds(compared[name]):
            click.echo(f"    {name}: {unchecked}")
    if others := [name for name in compared if name not in checked]:
        click.echo(f"  Not checked: {', '.join(others)}")


def _report_failure(result: Result, options: Options, shrinks: bool, store: str | None) -> None:
    """Print the failure and the command that reproduces it."""
    click.echo(f"\n{with_seconds(result.line())}\n  {replay_line(result.seed, options)}")
    if result.crash:  # Another run would crash too, so it can be neither stored nor shrunk.
        click.echo(result.crash)
        return
    plan = plan_of(result.seed, options)
    if store is not None:
        directory = Path(store) / f"sim-{result.seed}"
        run_plan(plan, options._replace(store=str(directory), replay=replay_line(result.seed, options)))
        write_report(directory)
        click.echo(f"  Saved the run in {directory}. Open {directory / 'index.html'} to view it.")
    if shrinks:
        checker = result.found[0][0]
        smaller = shrink(plan, lambda tried: any(name == checker for name, _ in run_plan(tried, options).found))
        for line in describe(smaller):
            click.echo(f"  {line}")


def replay_line(seed: int, options: Options) -> str:
    """Return the command that reproduces the run of this seed."""
    parts = [f"python -m jepsen_like sim --seed {seed} --commit {commit_id()}"]
    if options.time_limit_s != 60:
        parts.append(f"--time-limit {options.time_limit_s}")
    if options.policy:
        parts.append(f"--policy {options.policy}")
    if options.workload != "mix":
        parts.append(f"--workload {options.workload}")
    if options.mode:
        parts.append(f"--mode {options.mode}")
    if options.has_gateway_timing:
        parts.append("--gateway-timing")
    if options.has_short_lease:
        parts.append("--short-lease")
    if options.extras is not None:
        parts += [f"--with {name}" for name in options.extras or [NO_EXTRAS]]
    if options.mutant:
        parts.append(f"--mutant {options.mutant}")
    if options.beyond_drift:
        parts.append("--beyond-drift")
    return " ".join(parts)


def commit_id() -> str:
    """Return the short id of the current commit, followed by "+" if there are uncommitted changes.

    An installed package has no commit, even if it is located inside another repository. Its version is used instead.
    """
    try:
        _git("ls-files", "--error-unmatch", Path(__file__).name)
        commit = _git("rev-parse", "--short", "HEAD")
        changed = _git("status", "--porcelain", "--untracked-files=no", "--", "..", "../../raftstore")
    except OSError, subprocess.SubprocessError:
        return f"v{__version__}"
    return commit + "+" if changed else commit


def _git(*arguments: str) -> str:
    where = Path(__file__).parent
    done = subprocess.run(["git", *arguments], cwd=where, capture_output=True, text=True, check=True, timeout=10)
    return done.stdout.strip()


class Hunt(NamedTuple):
    """Whether the checks found one mutant, and after how many seeds."""

    mutant: str
    commit: str
    tried: int  # the number of seeds run; 0 if a scripted schedule was run instead
    seed: int | None  # the seed that exposed the mutant
    check: str  # the check that detected the mutant; empty if none did
    seconds: float

    def row(self) -> str:
        """Format the result as a table row."""
        seeds = str(self.tried or "schedule")
        return f"| {self.mutant} | {seeds if self.check else '-'} | {self.check or f'NOT FOUND, tried: {seeds}'} |"


@click.command()
@click.argument("names", nargs=-1)
@click.option(
    "--seeds",
    type=SEEDS,
    default="0:2000",
    show_default=True,
    help="Try the seeds from A (inclusive) to B (exclusive).",
)
@click.option(
    "--jobs", type=click.IntRange(1, 64), default=2, show_default=True, help="Number of seeds to run in parallel."
)
@time_limit_option
@click.option(
    "--keep",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Append each result to this file. Mutants that it already lists for this commit are skipped.",
)
@click.option(
    "--replay", "replays", is_flag=True, help="Run only the seed or schedule that is stored with each mutant."
)
@click.option(
    "--shares",
    type=click.IntRange(1, 100),
    default=1,
    show_default=True,
    help="Divide the mutants into this many shares, and try only one.",
)
@click.option(
    "--turn",
    type=click.IntRange(min=0),
    default=0,
    show_default=True,
    help="Any number that chooses the share, such as a count of commits.",
)
@click.option(
    "--search", "searches", is_flag=True, help="Search --seeds for a new seed to store with each mutant, one at a time."
)
def mutants(
    names: tuple[str, ...],
    seeds: range,
    jobs: int,
    time_limit: int,
    keep: Path | None,
    replays: bool,
    shares: int,
    turn: int,
    searches: bool,
) -> None:
    """Verify that the checks detect known defects (mutants). Without NAMES, all mutants are tried.

    With --replay, this takes minutes. Otherwise the command tries ordinary seeds, which can take hours, and the table
    shows how many seeds each mutant took and which check found it. With --keep, it can be interrupted and resumed.

    The exit status is 0 if all mutants were found, 1 if any was missed, and 254 if the arguments are invalid.
    """
    if replays + searches + (keep is not None) > 1:
        raise click.UsageError("specify only one of --replay, --search and --keep")
    if (replays or searches) and IS_COMPILED:
        raise click.UsageError("defects cannot be planted in compiled modules; install the pure Python build")
    unknown = sorted(set(names) - set(MUTANTS))
    if unknown:
        click.echo(
            f"Unknown mutant: {abridged(', '.join(unknown))}. Choose from: {', '.join(sorted(MUTANTS))}", err=True
        )
        sys.exit(BAD_ARGUMENTS)
    chosen = share_of(names or tuple(MUTANTS), turn, shares)
    if replays:
        missed = _replay(chosen, jobs)
    elif searches:
        missed = sum(not _search(name, seeds) for name in chosen)
    else:
        missed = _hunt_all(chosen, seeds, jobs, time_limit, keep)
    sys.exit(FAILED if missed else PASSED)


def _replay(names: Sequence[str], jobs: int) -> int:
    """Print one line for each mutant, and return how many were missed."""
    missed, cpu_s = 0, 0.0
    for result in replay_all(names, jobs):
        missed += not result.check
        cpu_s += result.cpu_s
        verdict = f"found by {result.check} in {result.cpu_s:.1f} s" if result.check else f"NOT FOUND. {result.problem}"
        click.echo(f"{result.mutant}: {verdict}")
    click.echo(f"{len(names) - missed} of {len(names)} mutants were found, in {cpu_s:.0f} s of CPU time")
    return missed


def _search(name: str, seeds: range) -> bool:
    """Print the seed to store with this mutant, and return whether there is one."""
    if name not in FINDINGS:
        has_schedule = name in SCHEDULES
        click.echo(f"{name}: " + ("has a schedule, and needs no seed" if has_schedule else f"has no scene in {TABLE}"))
        return has_schedule
    with click.progressbar(seeds, label=name, show_pos=True, file=sys.stderr) as bar:
        seed = search(name, bar)
    if seed is None:
        click.echo(f"{name}: NOT FOUND. Repair its check, give it another scene in {TABLE}, or write a schedule.")
    else:
        click.echo(f"{name}: store the seed {seed} in {TABLE}")
    return seed is not None


def _hunt_all(names: Sequence[str], seeds: range, jobs: int, time_limit: int, keep: Path | None) -> int:
    """Print a table of how many ordinary seeds each mutant takes, and return how many were missed."""
    commit = commit_id()
    known = {} if keep is None else _read(keep, commit)
    missed = 0
    click.echo("| mutant | seeds until found | found by |\n|---|---|---|")
    for name in names:
        hunt = known.get(name) or _hunt(name, commit, seeds, jobs, time_limit)
        if keep is not None and name not in known:
            with keep.open("a") as file:
                file.write(json.dumps(hunt._asdict()) + "\n")
        missed += not hunt.check
        click.echo(hunt.row())
    return missed


def _hunt(name: str, commit: str, seeds: range, jobs: int, time_limit: int) -> Hunt:
    began = time.monotonic()
    if name in SCHEDULES:
        broken = run_schedule(name, mutant=name)
        is_found = broken.valid is False and _passes(run_schedule(name))
        return Hunt(name, commit, 0, None, broken.found[0][0] if is_found else "", round(time.monotonic() - began, 1))
    mode = mode_of(name)
    options = Options(time_limit, workload="mix" if mode is None else "gateway", mutant=name, mode=mode)
    if name in HOST_MUTANTS:
        options = options._replace(extras=("host",))
    if name in CLAIM_MUTANTS:
        options = options._replace(extras=(CLAIMS,))
    if name in END_MUTANTS:
        options = options._replace(extras=(ENDS,))
    if name in OVERLOAD_MUTANTS:
        options = options._replace(extras=(OVERLOAD,))
    with click.progressbar(length=len(seeds), label=name, show_pos=True, file=sys.stderr) as bar:
        for tried, result in enumerate(run_seeds(seeds, options, jobs), start=1):
            bar.update(1)
            if result.crash:  # That is no finding of a check.
                _report_failure(result, options, shrinks=False, store=None)
            elif result.valid is False and _passes(run_seed(result.seed, options._replace(mutant=None))):
                took = time.monotonic() - began
                return Hunt(name, commit, tried, result.seed, result.found[0][0], round(took, 1))
    return Hunt(name, commit, len(seeds), None, "", round(time.monotonic() - began, 1))


def _passes(sound: Result) -> bool:
    """Whether the same run passes without the mutant. If not, the check found something else."""
    if sound.valid is not True:
        failure = with_seconds(sound.line())
        click.echo(f"\nIgnoring this run, because it also fails without the mutant: {failure}", err=True)
    return sound.valid is True


def _read(path: Path, commit: str) -> dict[str, Hunt]:
    """Return the saved results for this commit. There are none if the tree has uncommitted changes."""
    if not path.exists() or commit.endswith("+"):
        return {}
    found: dict[str, Hunt] = {}
    for line in path.read_text().splitlines():
        fields: dict[str, Any] = json.loads(line)
        if fields["commit"] == commit:
            found[fields["mutant"]] = Hunt(**fields)
    return found
