"""The command line, `python -m jepsen_like`."""

from typing import Any

import click

from jepsen_like.bench.command import bench_command
from jepsen_like.check.command import check_command
from jepsen_like.commands import analyze_command, serve_command, test_all_command, test_command
from jepsen_like.convictions import defects_command
from jepsen_like.sim.commands import mutants, sim
from jepsen_like.tunnel.command import tunnel_command
from jepsen_like.workers.command import workers_command
from raftstore.excerpts import abridged

BAD_ARGUMENTS = 254


class MisusedError(click.UsageError):
    """Bad arguments. click would exit with status 2 for them, which means "unknown" here."""

    exit_code = BAD_ARGUMENTS


class Suite(click.Group):
    """A group of commands whose usage errors all become a MisusedError."""

    def make_context(self, *given: Any, **named: Any) -> click.Context:
        try:
            return super().make_context(*given, **named)
        except click.UsageError as problem:
            raise MisusedError(abridged(problem.format_message()), problem.ctx) from None

    def invoke(self, context: click.Context) -> Any:
        try:
            return super().invoke(context)
        except click.UsageError as problem:
            raise MisusedError(abridged(problem.format_message()), problem.ctx) from None


@click.group(cls=Suite, context_settings={"help_option_names": ["-h", "--help"]}, invoke_without_command=True)
@click.pass_context
def main(context: click.Context) -> None:
    """Inject faults into a raftstore cluster, and check that no session ever had two owners.

    \b
    Examples:
      python -m jepsen_like test --nodes 3 --time-limit 30   # real nodes
      python -m jepsen_like sim --seeds 0:10                 # simulated ones
      python -m jepsen_like check mymodule:MyGateway         # your own code

    The exit status is 0 if everything passed, 1 if something failed, 2 if the verdict is unknown, 254 for bad arguments
    and 255 after a crash.
    """
    if context.invoked_subcommand is None:
        click.echo(context.get_help())


main.add_command(check_command)
main.add_command(sim)
main.add_command(mutants)
main.add_command(defects_command)
main.add_command(test_command)
main.add_command(test_all_command)
main.add_command(analyze_command)
main.add_command(serve_command)
main.add_command(bench_command)
main.add_command(tunnel_command)
main.add_command(workers_command)
