"""`raftstore bundle` writes one file for each machine, and `install` and `uninstall` are typed on that machine."""

from __future__ import annotations

import logging
import sys
from pathlib import Path

import click

import raftstore.install as library
from raftstore.cli.doctor import check_lines
from raftstore.cli.output import print_progress
from raftstore.cli.paths import TypedPath
from raftstore.cli.run import gateway_options
from raftstore.cli.target import STDIN, Target, common_options, file_or_stdin
from raftstore.doctor import Report, Verdict
from raftstore.hook import GatedPlace
from raftstore.manage.bundles.writing import how_to_install, write_bundle
from raftstore.system.platform import require_linux, require_node_platform

dry_run_option = click.option(
    "--dry-run", is_flag=True, help="Only show what would be done. This needs no root rights."
)


@click.command()
@click.argument("names", metavar="[NODE]...", nargs=-1)
@common_options()
def bundle(target: Target, names: tuple[str, ...]) -> None:
    """Write the bundles of these nodes, or of all, beside cluster.conf.

    A bundle is one file with all that its node needs, for `raftstore install`. It holds private keys. `init`, `member`
    and `cert` keep the bundles up to date. Type this command after you have edited a file yourself.

    \b
      raftstore bundle
      raftstore bundle vpn-2
    """
    nodes = [target.config.node(name) for name in names or target.config.node_ids]
    for node in nodes:
        path = write_bundle(target.config_path, node.id)
        click.echo(f"{path} is up to date. Install it: {how_to_install(target.config, node.id)}")


@click.command()
@click.argument("file", metavar="BUNDLE")
@dry_run_option
@click.option("--no-start", is_flag=True, help="Only put the files and the unit in place, without the checks.")
@click.option(
    "--allow-path",
    "allowed",
    multiple=True,
    metavar="DIR",
    type=TypedPath(path_type=Path, readable=False),
    help="Let the bundle's cluster.conf point into this directory, such as with data_dir.",
)
@click.option("--allow-older", is_flag=True, help="Install the bundle although it has older files or a stale key.")
@click.option(
    "--interface", metavar="NAME", help='The interface to use for "auto" in cluster.conf. [default: detected]'
)
@gateway_options
@click.option("--no-options", is_flag=True, help="Run the service without the five options above from now on.")
def install(
    file: str,
    dry_run: bool,
    no_start: bool,
    allowed: tuple[Path, ...],
    allow_older: bool,
    interface: str | None,
    drain: bool,
    no_gate: bool,
    hook: str | None,
    gates: list[GatedPlace],
    announce: str | None,
    no_options: bool,
) -> None:
    """Make this machine the node of a bundle. With "-" the bundle comes through standard input.

    It runs the checks of `raftstore doctor`, puts the files into /etc/raftstore, installs a systemd unit for the Python
    that runs it, and starts the service. The data goes to /var/lib/raftstore. It refuses a machine that belongs to
    another cluster or node.

    Typed again, it changes nothing. A newer bundle updates the files, but keeps what you have edited here. A node that
    runs is never restarted. It uses new certificates by itself.

    --drain, --no-gate, --hook, --gate and --announce are for the service, as in `raftstore run`. They stay until you
    give others, which replace all of them.

    \b
      sudo raftstore install vpn-2.bundle
      ssh gw2.example sudo raftstore install - < vpn-2.bundle
    """
    require_node_platform()
    options = library.RunOptions(hook, tuple(gates), announce, no_gate, drain)
    if no_options and options.words():
        raise click.UsageError(f"Use --no-options or {options.words()[0]}, but not both.")
    logging.getLogger("raftstore").addHandler(logging.NullHandler())  # The checks have all that they would log.
    if file == STDIN and sys.stdin.isatty():
        print_progress("Paste the bundle.")
    found = library.read_bundle(file_or_stdin(file))
    installed = library.install(
        found,
        options=options if no_options or options.words() else None,
        allowed=allowed,
        allow_older=allow_older,
        interface=interface,
        start=not no_start,
        dry_run=dry_run,
        progress=click.echo,
        examined=_show_checks,
    )
    for note in installed.notes:
        click.echo(note)
    who = f"{found.node_id} of the cluster {found.cluster}"
    if not installed.steps:
        click.echo(f"{who} is installed already, so nothing was changed.")
    else:
        click.echo("Nothing was changed, because this is a dry run." if dry_run else f"{who} is installed.")
    if installed.next_steps:
        click.echo(installed.next_steps)


def _show_checks(report: Report) -> None:
    for line in check_lines([check for check in report.checks if check.verdict is not Verdict.OK]):
        click.echo(line)
    click.echo(f"{report.count(Verdict.OK)} of {len(report.checks)} checks of `raftstore doctor` are ok.")


@click.command()
@dry_run_option
def uninstall(dry_run: bool) -> None:
    """Stop the node of this machine, and remove what it has put into the kernel and into systemd.

    Its data, its configuration and its keys stay, and so does its place in the cluster. `raftstore install` brings it
    back. To take it out of the cluster, type `raftstore member remove` first.

    The gate of a node with --hook stays shut until its VPN is stopped, because other gateways may have its clients.

    \b
      sudo raftstore uninstall
    """
    require_linux()
    removed = library.uninstall(dry_run=dry_run, progress=click.echo)
    if removed.node_id is None:
        click.echo("`raftstore install` has put no node on this machine, so nothing was changed.")
    elif not removed.steps:
        click.echo(f"{removed.node_id} is uninstalled already, so nothing was changed.")
    else:
        click.echo(
            "Nothing was changed, because this is a dry run." if dry_run else f"{removed.node_id} is uninstalled."
        )
    for note in removed.notes:
        click.echo(note)
