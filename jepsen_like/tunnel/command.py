"""The `tunnel` command."""

import asyncio
import itertools
import os
import random
import sys
import time
import traceback
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NoReturn

import click
from click.core import ParameterSource
from rich.console import Console
from rich.table import Table

from jepsen_like.cluster.installation import Installation
from jepsen_like.cluster.shim import ShimError
from jepsen_like.commands import CRASH, FAIL, UNKNOWN, timing_option
from jepsen_like.store import make_directory, write_json
from jepsen_like.tunnel import keepalived, plot
from jepsen_like.tunnel.faults import FAULTS, NOTHING_HANGS, STALL
from jepsen_like.tunnel.losses.command import losses_command
from jepsen_like.tunnel.modes import SITES
from jepsen_like.tunnel.site import CHECK_EVERY_MS, ROUTED, Setup
from jepsen_like.tunnel.trials import FaultTrial, Laboratory
from jepsen_like.tunnel.user import why_no_laboratory
from jepsen_like.tunnel.waiting import TrialError
from raftstore.config.tables import BALANCED, FLOATING, SHARED
from raftstore.errors import ConfigError
from raftstore.system.programs import which
from raftstore.system.time_options import Duration
from raftstore.testing.devices import implementation, uses_kernel
from raftstore.testing.processes import NodeFailed
from raftstore.testing.waiting import WaitFailed

LONGEST = ("silent_ms", "tcp_silent_ms", "last_ms", "later_ms")  # the fields of a trial that the table shows
CLIENTS_MAX = 1_000  # Each has a network device, and with wireguard-go also a process with some threads.
KEEPALIVED = "keepalived"


@dataclass(frozen=True)
class Options:
    """The options of the command."""

    mode: str
    network: str | None
    ipv6: bool
    announce_delay_ms: int | None
    check_every_ms: int | None
    tries: int
    faults: tuple[str, ...]
    minutes: float | None
    seed: int
    size: int
    rtt_ms: int
    timing: dict[str, int]
    beside: str | Installation | None
    store: Path
    no_picture: bool


class Competitor(click.Choice):  # type: ignore[type-arg]  # Older releases of click have no generic Choice.
    """One of the choices, or the directory of a virtual environment with another release."""

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> object:
        try:
            return value if value in self.choices else Installation.at(str(value))
        except ValueError as problem:
            self.fail(f"{problem}; specify a virtual environment or {' or '.join(self.choices)}", param, ctx)


@click.group(
    "tunnel",
    short_help="Inject faults into WireGuard gateways.",
    invoke_without_command=True,
    subcommand_metavar="[losses ...]",
    epilog="\b\nFaults:\n" + "\n".join(f"  {name:8} {what}" for name, what in FAULTS.items()),
)
@click.option("--mode", type=click.Choice(list(SITES)), default=SHARED, show_default=True, help="Gateway mode.")
@click.option(
    "--network",
    type=click.Choice(sorted({network for site in SITES.values() for network in site.networks})),
    help="How packets reach the gateways. "
    + " ".join(f"{mode}: {' or '.join(site.networks)}." for mode, site in SITES.items())
    + " [default: the first]",
)
@click.option("--ipv6", is_flag=True, help="Connect clients to the gateways over IPv6.")
@click.option(
    "--announce-delay",
    "announce_delay_ms",
    type=Duration("ms", 0, 20_000, whole=True),
    metavar="MS",
    help="With floating in a routed network: how long the router takes to move the virtual IP, as in a cloud.",
)
@click.option(
    "--check-every",
    "check_every_ms",
    type=Duration("ms", 50, 10_000, whole=True),
    metavar="MS",
    help=f"With balanced: how often the balancer checks each gateway. [default: {CHECK_EVERY_MS}]",
)
@click.option(
    "--tries", type=click.IntRange(1, 1_000), default=5, show_default=True, help="Number of trials per fault."
)
@click.option(
    "--fault",
    "faults",
    multiple=True,
    type=click.Choice(list(FAULTS)),
    help="Fault to inject. [default: all that the mode supports]",
)
@click.option("--minutes", type=Duration("min", 1, 10_000), help="Inject faults in random order for this long instead.")
@click.option("--seed", type=int, default=1, show_default=True, help="Seed for the random order.")
@click.option(
    "--clients",
    "size",
    type=click.IntRange(1, CLIENTS_MAX),
    default=1,
    show_default=True,
    help="Number of clients. All but the first send once a second.",
)
@click.option(
    "--rtt",
    "rtt_ms",
    type=Duration("ms", 0, 5_000, whole=True),
    default=0,
    show_default=True,
    metavar="MS",
    help="Round-trip time between the first client and the gateways, in milliseconds.",
)
@timing_option
@click.option(
    "--beside",
    metavar="OTHERS",
    type=Competitor([KEEPALIVED]),
    help="Also run --tries trials against other gateways for comparison: keepalived, or the directory of a virtual "
    "environment with another release.",
)
@click.option(
    "--store",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path("store"),
    show_default=True,
    help="Save the results, the plot and the gateway logs in STORE/tunnel/TIME.",
)
@click.option("--no-picture", is_flag=True, help="Skip the plot. matplotlib cannot run on the CPU that QEMU emulates.")
def tunnel_command(**given: Any) -> None:
    """Inject faults into WireGuard gateways, and measure a client's downtime.

    Three gateways run in network namespaces on this machine, and stock clients talk to an inside host. Each fault hits
    the gateway that serves the first client, and in every other trial that gateway is also the leader. The command
    monitors all gateways throughout. They use kernel WireGuard if available, unless RAFTSTORE_WIREGUARD_GO is 1.

    In floating and balanced mode each gateway has one network interface, and the clients are behind a NAT.

    The table at the end shows how long the first client got no reply. Its column "last client" includes up to a second
    of that client's own pause, and "later" is the longest silence while the gateway came back.

    The exit status is 1 if two gateways ever carried a client at the same time, or if a client did not recover. It is 2
    if this machine cannot run the gateways or a requested fault.
    """
    context = click.get_current_context()
    if context.invoked_subcommand is not None:
        if any(context.get_parameter_source(name) is ParameterSource.COMMANDLINE for name in context.params):
            raise click.UsageError(f"{context.invoked_subcommand} has its own options. Put them after its name.")
        return
    options = Options(**given)
    setup = _setup(options)
    _check_machine(options)
    faults = _chosen_faults(options)
    setup = replace(setup, disks_can_stall=STALL in faults)
    directory = make_directory(options.store, "tunnel", is_test=False)
    trials: list[FaultTrial] = []
    problems: list[str] = []
    try:
        _run_all(options, setup, faults, directory, trials)
    except ConfigError as problem:
        raise click.UsageError(str(problem)) from None
    except ShimError as problem:
        _cannot_run(f"Cannot stall disks on this machine: {problem}")
    except (TrialError, WaitFailed, TimeoutError, NodeFailed) as problem:
        problems.append(str(problem))
    except KeyboardInterrupt:
        click.echo("interrupted; nothing is left running", err=True)
        sys.exit(CRASH)
    except Exception:
        traceback.print_exc()
        sys.exit(CRASH)
    problems += [f"{trial.fault}: {problem}" for trial in trials for problem in trial.problems]
    _report(options, setup, directory, trials, problems)
    if problems:
        sys.exit(FAIL)


tunnel_command.add_command(losses_command)


def _setup(options: Options) -> Setup:
    """Return what the options describe. Raises a usage error if they conflict."""
    mode = options.mode
    networks = SITES[mode].networks
    network = options.network or networks[0]
    if network not in networks:
        raise click.UsageError(f"Mode {mode} does not support the network {network}. Use {' or '.join(networks)}.")
    if options.announce_delay_ms is not None and (mode, network) != (FLOATING, ROUTED):
        raise click.UsageError(f"--announce-delay needs --mode {FLOATING} and --network {ROUTED}.")
    if options.check_every_ms is not None and mode != BALANCED:
        raise click.UsageError(f"--check-every needs --mode {BALANCED}.")
    possible = _faults_of(mode)
    if lacking := [fault for fault in options.faults if fault not in possible]:
        raise click.UsageError(
            f"Mode {mode} does not support the fault {lacking[0]}. It supports {', '.join(possible)}."
        )
    ip_version = 6 if options.ipv6 else 4
    return Setup(mode, network, ip_version, options.announce_delay_ms or 0, options.check_every_ms or CHECK_EVERY_MS)


def _faults_of(mode: str) -> list[str]:
    return [fault for fault in FAULTS if fault not in SITES[mode].lacks]


def _cannot_run(why: str) -> NoReturn:
    click.echo(why, err=True)
    sys.exit(UNKNOWN)


def _check_machine(options: Options) -> None:
    """Exit if this machine cannot do what the options ask for."""
    if why := why_no_laboratory():
        _cannot_run(f"Cannot run a tunnel on this machine: {why}")
    if options.beside == KEEPALIVED and which(KEEPALIVED) is None:
        _cannot_run(f"{KEEPALIVED} is not installed; run `apt install {KEEPALIVED}`")
    if "hang" in options.faults and uses_kernel():
        _cannot_run(NOTHING_HANGS)


def _chosen_faults(options: Options) -> Sequence[str]:
    """Return the named faults, or else the usual ones that are possible here."""
    if options.faults:
        return options.faults
    faults = [fault for fault in _faults_of(options.mode) if fault != STALL]
    if "hang" in faults and uses_kernel():
        click.echo(NOTHING_HANGS, err=True)
        faults.remove("hang")
    return faults


def _run_all(options: Options, setup: Setup, faults: Sequence[str], directory: Path, trials: list[FaultTrial]) -> None:
    """Try these gateways, and then those of `--beside`. Each result goes into `trials`, so a failure loses none."""
    in_order = [fault for fault in faults for _ in range(options.tries)]
    plan: Iterable[str] = in_order
    if options.minutes is not None:
        plan = for_minutes(at_random(faults, options.seed), options.minutes)
    laboratory = partial(Laboratory.open, timing=options.timing, others=options.size - 1, rtt_ms=options.rtt_ms)
    asyncio.run(_run(laboratory(directory, setup=setup), plan, trials))

    beside = options.beside
    if isinstance(beside, Installation):
        logs = directory / beside.name
        logs.mkdir()
        opening = laboratory(logs, setup=replace(setup, installation=beside))
        asyncio.run(_run(opening, in_order, trials, f" ({beside.name})"))
    elif beside == KEEPALIVED:
        for fault in keepalived.FAULTS * options.tries:
            trial = keepalived.run(fault)
            trials.append(trial)
            click.echo(f"{trial.fault}: silent for {trial.silent_ms:.0f} ms", err=True)


def _report(options: Options, setup: Setup, directory: Path, trials: list[FaultTrial], problems: list[str]) -> None:
    """Save the results and the plot, and print the table and the verdict."""
    machine = {"cpus": os.cpu_count(), "load_average": os.getloadavg()[0], "wireguard": implementation()}
    given = {**asdict(setup), "timing": options.timing, "clients": options.size, "rtt_ms": options.rtt_ms}
    write_json(
        directory / "tunnel.json",
        {"machine": machine, **given, "problems": problems, "trials": [asdict(trial) for trial in trials]},
    )
    Console().print(table_of(trials))
    if not options.no_picture and (why := plot.write(trials, directory / "tunnel.png")):
        click.echo(f"No plot was drawn: {why}.")
    click.echo(f"The results and the gateway logs are in {directory}.")
    for line in problems:
        click.echo(f"FAILED: {line}")
    if not problems:
        click.echo("No two gateways carried a client at the same time.")


async def _run(
    opening: AbstractAsyncContextManager[Laboratory], plan: Iterable[str], trials: list[FaultTrial], suffix: str = ""
) -> None:
    """Add a trial for each fault of the plan. Its name ends with `suffix`."""
    click.echo(f"Starting the gateways with {implementation()}.", err=True)
    async with opening as laboratory:
        for number, fault in enumerate(plan, 1):
            name = fault + suffix
            trial = await laboratory.run(fault, as_leader=sum(done.fault == name for done in trials) % 2 == 0)
            trials.append(replace(trial, fault=name))
            moved = f"{trial.gateway}{' (leader)' * trial.was_leader} -> {trial.successor}"
            click.echo(f"{number}: {name}, {moved}, silent for {trial.silent_ms:.0f} ms", err=True)
        click.echo(f"Each gateway was polled {laboratory.watch.looks_per_s:.0f} times per second.", err=True)


def at_random(faults: Sequence[str], seed: int) -> Iterator[str]:
    """Yield faults endlessly. Each round contains all of them, in a new random order."""
    rng = random.Random(seed)
    while True:
        yield from rng.sample(faults, len(faults))


def for_minutes(faults: Iterable[str], minutes: float) -> Iterator[str]:
    """Yield faults for this long, counted from the first one. A slow start thus cannot leave a run without trials."""
    end_s = time.monotonic() + 60 * minutes
    yield from itertools.takewhile(lambda _: time.monotonic() < end_s, faults)


def table_of(trials: Sequence[FaultTrial]) -> Table:
    """Return one row for each fault. The command's help explains the columns."""
    table = Table("fault", "tries", "median", "longest", "TCP", "last client", "later")
    for fault in dict.fromkeys(trial.fault for trial in trials):
        chosen = [trial for trial in trials if trial.fault == fault]
        columns = [[getattr(trial, name) for trial in chosen] for name in LONGEST]
        longest = (max((ms for ms in column if ms is not None), default=None) for column in columns)
        cells = ("" if ms is None else f"{ms:.0f} ms" for ms in (median(trial.silent_ms for trial in chosen), *longest))
        table.add_row(fault, str(len(chosen)), *cells)
    if broken := sum(trial.broken for trial in trials):
        table.caption = f"{broken} TCP connections broke"
    return table
