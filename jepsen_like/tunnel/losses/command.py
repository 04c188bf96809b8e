"""The `tunnel losses` command."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

import click

import raftstore
from jepsen_like.cluster.installation import Installation
from jepsen_like.commands import CRASH, UNKNOWN
from jepsen_like.store import make_directory, write_json
from jepsen_like.tunnel.losses import trial
from jepsen_like.tunnel.losses.machines import cgroup_version
from jepsen_like.tunnel.losses.results import RESULT_NAME, RowResult, markdown
from jepsen_like.tunnel.losses.rows import ROWS
from jepsen_like.tunnel.losses.sites import timing_for
from jepsen_like.tunnel.user import why_no_laboratory
from raftstore.config.timings import DEDICATED, GATEWAY_DEFAULT, TIMINGS
from raftstore.system.time_options import Duration
from raftstore.testing.child import EXIT_WAIT_S, ChildProcess, python_environment
from raftstore.testing.devices import implementation

POLL_S = 0.2
START_EVERY_S = 3.0  # Starting nodes is CPU-heavy, and would starve the experiments in progress.
SETUP_MAX_S = 600.0  # how much longer than its `watch_s` a row may take
LOG_NAME = "trial.log"


def _installation(_context: click.Context, _option: click.Parameter, directory: str | None) -> Installation | None:
    try:
        return None if directory is None else Installation.at(directory)
    except ValueError as problem:
        raise click.BadParameter(str(problem)) from None


@click.command("losses", epilog="\b\nRows:\n" + "\n".join(f"  {row.name:24} {row.what}" for row in ROWS.values()))
@click.option(
    "--row", "names", multiple=True, type=click.Choice(list(ROWS)), metavar="NAME", help="Row to run. [default: all]"
)
@click.option(
    "--jobs", type=click.IntRange(1, len(ROWS)), default=1, show_default=True, help="Number of rows to run in parallel."
)
@click.option(
    "--timing",
    type=click.Choice(list(TIMINGS)),
    help=f"The cluster's timing profile. [default: {GATEWAY_DEFAULT.name}, as `init --wireguard` writes it]",
)
@click.option(
    "--short-lease",
    "short_lease_ms",
    type=Duration("ms", DEDICATED.keys["short_lease_ms"], 5_000, whole=True),
    metavar="MS",
    help=f"Instead of --timing: scale the {DEDICATED.name} profile to this short lease.",
)
@click.option("--masquerade", is_flag=True, help="Use NAT at both sites, instead of proxy ARP.")
@click.option(
    "--installation",
    metavar="VENV",
    callback=_installation,
    help="Run the nodes from this virtual environment, such as an earlier release.",
)
@click.option(
    "--store",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path("store"),
    show_default=True,
    help="Save losses.txt, losses.json and the logs of each row in STORE/losses/TIME.",
)
def losses_command(
    names: tuple[str, ...],
    jobs: int,
    timing: str | None,
    short_lease_ms: int | None,
    masquerade: bool,
    installation: Installation | None,
    store: Path,
) -> None:
    """Compare a cluster with one plain WireGuard server.

    Both go through the same disturbances. The cluster has two gateways in floating mode and a witness. The table
    shows the seconds that clients lost, the TCP connections that broke, and the moves of the virtual IP.

    The exit status is 2 if this machine cannot run gateways, or if a row could not be measured.
    """
    if timing is not None and short_lease_ms is not None:
        raise click.UsageError("--timing and --short-lease both choose the timing. Pass only one of them.")
    keys = dict(TIMINGS[timing or GATEWAY_DEFAULT.name].keys) if short_lease_ms is None else timing_for(short_lease_ms)
    if why := why_no_laboratory():
        click.echo(f"Cannot run a tunnel on this machine: {why}", err=True)
        sys.exit(UNKNOWN)
    chosen = [name for name in ROWS if name in names or not names]
    directory = make_directory(store, "losses", is_test=False).absolute()
    return_path = trial.NAT if masquerade else trial.PROXY_ARP
    arguments = [json.dumps(keys), return_path, *([installation.directory] if installation else [])]
    try:
        _run_rows(chosen, jobs, directory, arguments)
    except KeyboardInterrupt:
        click.echo("interrupted; nothing is left running", err=True)
        sys.exit(CRASH)
    failed = [name for name in chosen if not (directory / name / RESULT_NAME).exists()]
    results = [RowResult.read(directory / name / RESULT_NAME) for name in chosen if name not in failed]
    summary = {
        "machine": {"cpus": os.cpu_count(), "load_average": os.getloadavg()[1], "wireguard": implementation()},
        "version": installation.version if installation else raftstore.__version__,
        "cgroup_version": cgroup_version(),
        "timing": keys,
        "return_path": return_path,
        "jobs": jobs,
        "failed": failed,
        "rows": [asdict(result) for result in results],
    }
    write_json(directory / "losses.json", summary)
    (directory / "losses.txt").write_text(markdown(results))
    click.echo(markdown(results), nl=False)
    click.echo(f"The results and the node logs are in {directory}.", err=True)
    for name in failed:
        click.echo(f"{name} could not be measured. See {directory / name / LOG_NAME}.", err=True)
    if failed:
        sys.exit(UNKNOWN)


def _run_rows(names: Sequence[str], jobs: int, directory: Path, arguments: Sequence[str]) -> None:
    """Run each row's experiment in a separate process, longest first."""
    waiting = deque(sorted(names, key=lambda name: -ROWS[name].watch_s))
    running: dict[str, tuple[ChildProcess, float]] = {}  # with the deadline of each
    try:
        while waiting or running:
            if waiting and len(running) < jobs:
                name = waiting.popleft()
                deadline_s = time.monotonic() + ROWS[name].watch_s + SETUP_MAX_S
                running[name] = (_start(name, directory / name, arguments), deadline_s)
                time.sleep(START_EVERY_S)
            for name, (process, deadline_s) in list(running.items()):
                if not process.is_running or time.monotonic() > deadline_s:
                    _interrupt(process)
                    del running[name]
                    done = len(names) - len(waiting) - len(running)
                    click.echo(
                        f"{done} of {len(names)}: {name} {'failed' if process.returncode else 'finished'}", err=True
                    )
            time.sleep(POLL_S)
    finally:
        for process, _ in running.values():
            _interrupt(process)


def _start(name: str, directory: Path, arguments: Sequence[str]) -> ChildProcess:
    directory.mkdir()
    command = [sys.executable, "-m", trial.__name__, name, str(directory), *arguments]
    return ChildProcess(command, log=directory / LOG_NAME, env=python_environment())


def _interrupt(process: ChildProcess) -> None:
    """Stop a row's process if it is still running, and give it time to remove its files."""
    process.send_signal(signal.SIGINT)
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(EXIT_WAIT_S)
    process.kill()
