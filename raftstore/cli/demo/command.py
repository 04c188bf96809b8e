"""`raftstore demo` starts three real nodes, injects faults, and shows which promises were kept."""

import asyncio
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from itertools import count
from pathlib import Path

import click
from rich.console import Console
from rich.table import Table
from rich.text import Text

from raftstore.cli.demo.scenes import Demo
from raftstore.cli.demo.shared import LEASE_TTL_MS, SharedDemo, TerminateDemo
from raftstore.cli.demo.sticky import StickyDemo
from raftstore.cli.demo.verdicts import Promise
from raftstore.cli.demo.wireguard import WireguardDemo
from raftstore.cli.exits import DEGRADED, ERROR, OK, Failure
from raftstore.cli.output import CommandConsole
from raftstore.cli.target import strategy_option
from raftstore.config.reserves import reserves_of
from raftstore.errors import RaftstoreError
from raftstore.system.free_space import why_no_room
from raftstore.system.platform import require_node_platform
from raftstore.testing.devices import why_no_tunnel
from raftstore.testing.network import Site
from raftstore.testing.processes import LocalProcesses
from raftstore.types import POLICIES

SCENE_WIDTH = 100
FILES_BYTES = 64 << 20  # more than the logs of the three nodes take
VERDICTS = {True: "[green]yes[/green]", False: "[red]NO[/red]", None: "[yellow]not checked[/yellow]"}


@click.command()
@strategy_option
@click.option(
    "--policy",
    type=click.Choice(POLICIES),
    default="deny",
    help="With strategy shared: the sessions of a lost node wait (deny) or end (terminate).",
)
@click.option("--wireguard", is_flag=True, help="Break real WireGuard gateways during a client's download.")
def demo(strategy: str, policy: str, wireguard: bool) -> None:
    """Start three real nodes on this machine, break them, and see which promises they keep.

    The demo usually takes less than a minute. It keeps its files in a temporary directory and removes them afterwards.
    The final table lists the promises, and exit status 0 means that all were kept. It is 1 if one was broken, or if the
    demo could not finish. A busy machine can keep a scene from proving anything. That scene is repeated, and if a
    promise stays "not checked", the status is 6. Only --wireguard needs root.

    \b
      raftstore demo
          creates, moves, partitions, kills and drains; a majority of the nodes decides
      raftstore demo --policy terminate
          a session ends when its owner is lost
      raftstore demo --strategy sticky
          each node decides alone about its own sessions, and keeps them through a kill -9
      raftstore demo --wireguard
          kills the gateway of a real WireGuard client, whose download continues; needs `apt install
          wireguard-tools`, and wireguard-go if the kernel has no WireGuard or with RAFTSTORE_WIREGUARD_GO=1
    """
    require_node_platform()
    if strategy == "sticky" and policy == "terminate":
        problem = "has no meaning with --strategy sticky, because sticky sessions never change owner."
        raise click.UsageError(f"--policy terminate {problem}")
    if wireguard:
        if (strategy, policy) != ("shared", "deny"):
            raise click.UsageError("--wireguard is a separate demo, so omit --strategy and --policy.")
        if why := why_no_tunnel():
            raise Failure(f"this demo cannot run here: {why}.")
    if shortage := why_no_room(Path(tempfile.gettempdir()), FILES_BYTES, reserves_of(None)):
        raise Failure(f"{shortage}. Set TMPDIR to a larger file system.")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    console = CommandConsole(width=SCENE_WIDTH, highlight=False)
    started = time.monotonic()
    try:
        promises = asyncio.run(_run(console, strategy, policy, wireguard))
    except RaftstoreError as problem:
        console.print(f"raftstore demo: {problem}", markup=False)
        sys.exit(1)
    console.print(_table(promises))
    console.print(f"This took {time.monotonic() - started:.0f} s.")
    verdicts = {promise.kept for promise in promises}
    if False in verdicts:
        sys.exit(ERROR)
    if None in verdicts:
        console.print("No promise was seen broken, but not all were checked. Try again when this machine is less busy.")
        sys.exit(DEGRADED)
    sys.exit(OK)


async def _run(console: Console, strategy: str, policy: str, wireguard: bool) -> list[Promise]:
    numbers = count(1)

    def title(text: str) -> None:
        console.print(f"\n[bold]{next(numbers)}. {text}[/bold]")

    def say(text: str) -> None:
        console.print(f"   {text}", markup=False)

    demo: type[Demo]
    cluster: LocalProcesses
    if wireguard:
        console.print("Starting three gateways, a client and a server in network namespaces on this machine ...")
        demo = WireguardDemo
        cluster = Site()
    else:
        console.print("Starting three nodes as processes, each with its own certificate and directory ...")
        demo = StickyDemo if strategy == "sticky" else TerminateDemo if policy == "terminate" else SharedDemo
        timing = {"lease_ttl_ms": LEASE_TTL_MS}
        cluster = LocalProcesses(3, strategy=strategy, partition_policy=policy, timing=timing)
    async with cluster:
        promises = await demo(cluster, say, title).run()
    if cluster.pids() or cluster.directory.exists():
        console.print(f"\nThe cleanup is incomplete. See {cluster.directory} and its processes.", markup=False)
    else:
        console.print("\nAll nodes are stopped, and their files are removed.")
    return promises


def _table(promises: Sequence[Promise]) -> Table:
    table = Table("promise", "kept", "evidence", title="\nWhat was promised", title_justify="left")
    for text, kept, evidence in promises:
        table.add_row(Text(text), VERDICTS[kept], Text(evidence))
    return table
