"""`raftstore doctor` prints the results of `raftstore.doctor` for this machine."""

import logging
from collections.abc import Sequence
from dataclasses import replace

import click
from click.core import ParameterSource

from raftstore.cli.exits import ERROR
from raftstore.cli.output import print_progress, show
from raftstore.cli.run import gate_option
from raftstore.cli.target import Target, common_options, file_or_stdin, node_option, output_option, timeout_option
from raftstore.doctor import Check, Report, Verdict, examine
from raftstore.doctor.examination import TIMEOUT_S
from raftstore.hook.places import GatedPlace
from raftstore.install.lookup import installed_node

COLOURS = {Verdict.OK: "green", Verdict.WARNING: "yellow", Verdict.PROBLEM: "red", Verdict.UNCHECKED: "cyan"}


@click.command()
@click.option("--no-gate", is_flag=True, help="The gateway runs with --no-gate, so it needs no eBPF.")
@gate_option("The node runs with --hook and this --gate. Repeat it for each device.")
@click.option("--announce", metavar="PROGRAM", help="The gateway runs with this --announce. [default: as installed]")
@click.option("--replacing", metavar="FILE", help="The configuration of a WireGuard server that is still running here.")
@click.option("--scan", is_flag=True, help="Also look for other machines in the clients' range, by ARP.")
@common_options(
    node_option("The node to check. [default: detected from this machine's addresses]"),
    output_option,
    timeout_option(TIMEOUT_S),
)
def doctor(
    target: Target, no_gate: bool, gates: list[GatedPlace], announce: str | None, replacing: str | None, scan: bool
) -> None:
    """Check whether this machine can run its node, before or after it starts. Nothing is changed.

    This checks names and addresses, certificates, the disk, the clock, and the ports of all nodes. For a gateway it
    also checks programs, the kernel, eBPF, interfaces, the firewall and routes. Each check prints one line, with a fix
    if one is needed. Some checks are skipped unless you are root. The disk is tried with a nameless file, which root
    writes as the owner of the node's data.

    A problem means that the node cannot start, reach another node or pass packets. A warning does not stop it from
    working. The nodes come from cluster.conf, and not from the running cluster. To see whether the others can reach
    this machine, run the command on theirs.

    If a node of this cluster is installed here, its files are checked, unless you pass --config.

    With --replacing, it checks the machine as it will be after that server has stopped: without its device, its port,
    its firewall rules and the virtual IP. Nothing in the file is executed.

    --scan sends fewer than ten ARP packets a second, so it takes 20 seconds for a /26. It covers the first 256
    addresses.

    The exit status is 1 if there is a problem, and 2 if cluster.conf is unusable. Otherwise it is 0, even with
    warnings.

    \b
      raftstore doctor
      raftstore doctor --config /etc/raftstore/cluster.conf --node vpn-1 -o json
      raftstore doctor --replacing /etc/wireguard/wg0.conf
    """
    logging.getLogger("raftstore").addHandler(logging.NullHandler())  # The report has everything they would log.
    if click.get_current_context().get_parameter_source("config_path") is ParameterSource.DEFAULT:
        target = _with_installed_config(target)
    if announce is None and (installed := installed_node(target.config, target.node_id)):
        announce = installed.announce
    report = examine(
        target.config,
        target.node_id,
        gated_devices=[place.device for place in gates],
        has_gate=not no_gate,
        timeout_s=target.timeout_s,
        replacing=None if replacing is None else file_or_stdin(replacing),
        scan=scan,
        has_announce_program=announce is not None,
    )
    show(target.output, report.as_dict(), *check_lines(report.checks), _summary(report))
    if report.has_problems:
        raise click.exceptions.Exit(ERROR)


def _with_installed_config(target: Target) -> Target:
    """Operators work in the directory of `init`, whose files are not the ones that the installed node uses."""
    installed = installed_node(target.config, target.node_id)
    if installed is None or installed.service is None or installed.config_path.samefile(target.config_path):
        return target
    print_progress(f"{installed.node_id} is installed on this machine, so {installed.config_path} is used.")
    return replace(target, config_path=installed.config_path)


def check_lines(checks: Sequence[Check]) -> list[str]:
    """Return one line for each check, in columns."""
    width = max((len(check.name) for check in checks), default=0)
    return [_line(check, width) for check in checks]


def _line(check: Check, name_width: int) -> str:
    verdict = click.style(check.verdict.ljust(max(map(len, Verdict))), fg=COLOURS[check.verdict])
    text = f"{check.detail.rstrip('.')}. {check.remedy}" if check.remedy else check.detail
    return f"{verdict}  {check.name.ljust(name_width)}  {' '.join(text.split())}"


def _summary(report: Report) -> str:
    problems = report.count(Verdict.PROBLEM)
    warnings = report.count(Verdict.WARNING)
    return f"Problems: {problems}. Warnings: {warnings}. Unchecked: {report.count(Verdict.UNCHECKED)}."
