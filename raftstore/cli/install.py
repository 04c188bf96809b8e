"""`raftstore bundle` writes one file for each machine, on which `install`, `unpack` and `uninstall` run."""

import logging
import os
import sys
from pathlib import Path
from typing import Any

import click

import raftstore.install as library
from raftstore.cli.doctor import check_lines
from raftstore.cli.output import print_progress, print_step
from raftstore.cli.paths import TypedPath
from raftstore.cli.run import ProgramPath, gateway_options
from raftstore.cli.target import STDIN, Target, common_options, file_or_stdin
from raftstore.doctor import Report, Verdict
from raftstore.hook.places import GatedPlace
from raftstore.install.scripts import is_packaged_hook
from raftstore.manage.bundles.writing import how_to_install, write_bundle
from raftstore.system.platform import require_linux, require_node_platform

dry_run_option = click.option("--dry-run", is_flag=True, help="Only show what would be done. This does not need root.")
allow_path_option = click.option(
    "--allow-path",
    "allowed",
    multiple=True,
    metavar="DIR",
    type=TypedPath(path_type=Path, readable=False),
    help="Allow paths in the bundle's cluster.conf, such as data_dir, to be in this directory.",
)
allow_older_option = click.option(
    "--allow-older", is_flag=True, help="Install the bundle even if it has older files or a stale key."
)
interface_option = click.option(
    "--interface", metavar="NAME", help='The interface to use for "auto" in cluster.conf. [default: detected]'
)


class _HookPath(ProgramPath):
    """A program, or the place at which `install` puts the hook for OpenVPN."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the absolute path."""
        if is_packaged_hook(value, library.Machine()) and not os.path.lexists(value):
            return os.path.realpath(value)
        return super().convert(value, param, ctx)


@click.command()
@click.argument("names", metavar="[NODE]...", nargs=-1)
@common_options()
def bundle(target: Target, names: tuple[str, ...]) -> None:
    """Write the bundles of the given nodes, or of all, next to cluster.conf.

    A bundle is a single file with everything that `raftstore install` needs for one node, including private keys.
    `init`, `member` and `cert` keep the bundles up to date. Run this command after you edit a file yourself.

    A bundle is a tar archive in base64, so you can keep it in a secret store. The last example lists its files.

    \b
      raftstore bundle
      raftstore bundle vpn-2
      grep -v '^[#-]' vpn-2.bundle | base64 -d | tar tzv
    """
    nodes = [target.config.node(name) for name in names or target.config.node_ids]
    for node in nodes:
        path = write_bundle(target.config_path, node.id)
        print_step(f"{path} is up to date. Install it: {how_to_install(target.config, node.id)}")


@click.command()
@click.argument("file", metavar="BUNDLE")
@dry_run_option
@click.option("--no-start", is_flag=True, help="Only put the files and the unit in place. This needs no systemd.")
@allow_path_option
@allow_older_option
@interface_option
@gateway_options(_HookPath())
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
    """Install and start a bundle's node on this machine. Use "-" to read the bundle from stdin.

    This runs the checks of `raftstore doctor`, puts the files into /etc/raftstore, installs a systemd unit that uses
    the current Python, and starts the service. Data goes to /var/lib/raftstore. It refuses a machine that belongs to
    another cluster or node.

    Running it again changes nothing. A newer bundle updates the files, but keeps your local edits. A running node is
    never restarted. It picks up new certificates automatically.

    If you have edited cluster.conf, the bundle's is saved as cluster.conf.new. The bundle's `revoked` lines are merged
    into yours. A server.key that is replaced is kept too, and one that no client of the running cluster expects is
    refused.

    --drain, --no-gate, --hook, --gate and --announce are passed to the service, as in `raftstore run`. They are
    remembered until you give any of them again, which replaces them all.

    With --hook /etc/raftstore/hook, it writes the scripts for OpenVPN there, unless that file is a hook of your own. It
    replaces unedited copies from earlier releases, and names edited ones.

    \b
      sudo raftstore install vpn-2.bundle
      ssh gw2.example sudo raftstore install - < vpn-2.bundle
    """
    require_node_platform()
    options = library.RunOptions(hook, tuple(gates), announce, no_gate, drain)
    if no_options and options.words():
        raise click.UsageError(f"Use --no-options or {options.words()[0]}, but not both.")
    logging.getLogger("raftstore").addHandler(logging.NullHandler())  # The checks report everything they would log.
    found = _read_bundle(file)
    installed = library.install(
        found,
        options=options if no_options or options.words() else None,
        allowed=allowed,
        allow_older=allow_older,
        interface=interface,
        start=not no_start,
        dry_run=dry_run,
        progress=print_step,
        examined=_show_checks,
    )
    _show_result(found, installed, "installed", dry_run)


@click.command()
@click.argument("file", metavar="BUNDLE")
@click.argument("directory", type=TypedPath(path_type=Path, readable=False))
@dry_run_option
@allow_path_option
@allow_older_option
@interface_option
def unpack(
    file: str, directory: Path, dry_run: bool, allowed: tuple[Path, ...], allow_older: bool, interface: str | None
) -> None:
    """Unpack a bundle for a program that embeds its node. Use "-" to read the bundle from stdin.

    Run this as that program's user. It starts nothing and writes no unit, and the node's data goes to DIRECTORY too. A
    newer bundle updates the files, but keeps your local edits.

    \b
      sudo -u app raftstore unpack - /var/lib/app/node < vpn-2.bundle
    """
    require_node_platform()
    found = _read_bundle(file)
    unpacked = library.unpack(
        found,
        directory,
        allowed=allowed,
        allow_older=allow_older,
        interface=interface,
        dry_run=dry_run,
        progress=print_step,
    )
    _show_result(found, unpacked, "unpacked", dry_run)


def _read_bundle(file: str) -> library.Bundle:
    if file == STDIN and sys.stdin.isatty():
        print_progress("Paste the bundle.")
    return library.read_bundle(file_or_stdin(file))


def _show_result(found: library.Bundle, result: library.Installed, done: str, dry_run: bool) -> None:
    for note in result.notes:
        click.echo(note)
    who = f"{found.node_id} of the cluster {found.cluster}"
    if not result.steps:
        click.echo(f"{who} is already {done}, so nothing was changed.")
    else:
        click.echo("Nothing was changed, because this is a dry run." if dry_run else f"{who} is {done}.")
    if result.next_steps:
        click.echo(result.next_steps)


def _show_checks(report: Report) -> None:
    for line in check_lines([check for check in report.checks if check.verdict is not Verdict.OK]):
        print_step(line)
    print_step(f"{report.count(Verdict.OK)} of {len(report.checks)} checks of `raftstore doctor` are ok.")


@click.command()
@dry_run_option
def uninstall(dry_run: bool) -> None:
    """Stop this machine's node, and remove its kernel state and its systemd unit.

    Its data, configuration, keys, scripts and cluster membership are kept, and `raftstore install` brings it back. To
    remove it from the cluster, run `raftstore member remove` first. Without systemd, stop the node yourself beforehand.

    The gate of a node with --hook stays closed until its VPN is stopped, because other gateways may be serving its
    clients. It names any other gate, such as a container's, and fails if that is all it finds.

    \b
      sudo raftstore uninstall
    """
    require_linux()
    removed = library.uninstall(dry_run=dry_run, progress=print_step)
    if removed.node_id is None:
        click.echo("`raftstore install` has not installed a node on this machine, so nothing was changed.")
    elif not removed.steps:
        click.echo(f"{removed.node_id} is already uninstalled, so nothing was changed.")
    else:
        click.echo(
            "Nothing was changed, because this is a dry run." if dry_run else f"{removed.node_id} is uninstalled."
        )
    for note in removed.notes:
        click.echo(note)
