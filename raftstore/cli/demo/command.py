"""`raftstore demo` starts three real nodes, injects faults, and shows which promises were kept."""

from __future__ import annotations

import asyncio
import signal
import sys
import time
from collections.abc import Sequence
from itertools import count

import click
from rich.console import Console
from rich.table import Table

from raftstore.cli.demo.scenes import LEASE_TTL_MS, Demo, Promise, SharedDemo, StickyDemo, TerminateDemo
from raftstore.cli.demo.wireguard import WireguardDemo
from raftstore.cli.exits import Failure
from raftstore.cli.output import CommandConsole
from raftstore.cli.target import strategy_option
from raftstore.errors import RaftstoreError
from raftstore.system.platform import require_node_platform
from raftstore.testing.devices import why_no_tunnel
from raftstore.testing.network import Site
from raftstore.testing.processes import LocalProcesses
from raftstore.types import POLICIES

SCENE_WIDTH = 100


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

    The demo takes less than a minute. It keeps its files in a temporary directory and removes them afterwards. The
    final table lists the promises, and exit status 0 means that all were kept. Only --wireguard needs root.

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
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    console = CommandConsole(width=SCENE_WIDTH, highlight=False)
    started = time.monotonic()
    try:
        promises = asyncio.run(_run(console, strategy, policy, wireguard))
    except RaftstoreError as problem:
        console.print(f"raftstore demo: {problem}", markup=False)
        sys.exit(1)
    console.print(_table(promises))
    took_s = time.monotonic() - started
    console.print(f"This took {took_s:.0f} s. All processes are stopped, and their files are removed.")
    sys.exit(0 if all(promise.kept for promise in promises) else 1)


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
        return await demo(cluster, say, title).run()


def _table(promises: Sequence[Promise]) -> Table:
    table = Table("promise", "kept", "evidence", title="\nWhat was promised", title_justify="left")
    for text, kept, evidence in promises:
        table.add_row(text, "[green]yes[/green]" if kept else "[red]NO[/red]", evidence)
    return table
