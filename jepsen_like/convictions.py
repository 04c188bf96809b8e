"""The command `defects`, which lists the planted defects and requires their conviction."""

import re
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence

import click

from jepsen_like.commands import FAIL, PASS
from jepsen_like.defects.defect import Defect
from jepsen_like.defects.handles import HANDLE_DEFECTS
from jepsen_like.defects.store import STORE_DEFECTS
from jepsen_like.rules.store import STORE_RULES
from raftstore.testing.child import dies_with_parent, python_environment

DEFECTS = [*STORE_DEFECTS.values(), *HANDLE_DEFECTS.values()]  # One that both commands convict is here twice.
RUN_WAIT_S = 900  # A defect can make many scenes miss, and each is repeated.


@click.command("defects")
@click.argument("names", nargs=-1, metavar="[NAME]...")
@click.option("--convict", is_flag=True, help="Run each defect, and fail unless its run breaks the defect's rule.")
@click.option(
    "--seed", "seeds", type=int, multiple=True, default=[1], show_default=True, help="Seed of each run. Repeatable."
)
def defects_command(names: Sequence[str], convict: bool, seeds: Sequence[int]) -> None:
    """List the defects that can be planted in real nodes.

    Each breaks one rule of the table that `test` or `workers` prints. To see what a failure looks like, run the command
    that is listed with a defect. Without a NAME, this takes all defects.
    """
    if unknown := [name for name in names if name not in STORE_DEFECTS | HANDLE_DEFECTS]:
        raise click.UsageError(f"there is no defect {unknown[0]!r}; `jepsen_like defects` lists them")
    chosen = [defect for defect in DEFECTS if defect.name in names or not names]
    if not convict:
        for defect in chosen:
            click.echo(f"{defect.name} breaks the rule {defect.rule.name}. {defect.what_is_wrong}")
            click.echo(f"    {shlex.join(['python', '-m', 'jepsen_like', *arguments_for(defect)])}")
        return
    escaped = [defect.name for defect in chosen for seed in seeds if not _is_convicted(defect, seed)]
    runs = len(chosen) * len(seeds)
    click.echo(f"{'FAIL' if escaped else 'PASS'}: {runs - len(escaped)} of {runs} runs convicted their defect")
    sys.exit(FAIL if escaped else PASS)


def arguments_for(defect: Defect) -> list[str]:
    """Return the arguments of the shortest run that convicts a defect."""
    command = ["test", "--nodes", "3", "--nemesis", defect.nemesis] if defect.rule in STORE_RULES else ["workers"]
    return [*command, "--time-limit", "1", "--defect", defect.name]


def _is_convicted(defect: Defect, seed: int) -> bool:
    """Run a defect as a user would, and print the result. Unless it is convicted, print the run's output too."""
    began_s = time.monotonic()
    with tempfile.TemporaryDirectory() as store:
        command = [sys.executable, "-m", "jepsen_like", *arguments_for(defect), "--seed", str(seed), "--store", store]
        try:
            run = subprocess.run(
                [*dies_with_parent(), *command],
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                env=python_environment(),
                timeout=RUN_WAIT_S,
                check=False,
            )
            status, output = run.returncode, run.stdout
        except subprocess.TimeoutExpired as late:
            status, output = None, late.output or b""
    said = output.decode(errors="replace")
    broken = re.findall(r"^ *(\S+) .* \d+  BROKEN", said, re.MULTILINE)
    is_convicted = status == FAIL and defect.rule.name in broken
    result = "convicted" if is_convicted else f"NOT CONVICTED under {defect.rule.name}, exit status {status}"
    took = f"{time.monotonic() - began_s:.0f} s"
    click.echo(f"{defect.name}, seed {seed}: {result} after {took}. Broken: {', '.join(broken) or 'none'}")
    if not is_convicted:
        click.echo(said)
    return is_convicted
