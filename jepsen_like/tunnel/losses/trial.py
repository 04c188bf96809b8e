"""Runs one row: a new cluster and a new plain server go through its disturbances at the same time.

Each experiment needs its own process, because nodes must be started from a main thread:

    python -m jepsen_like.tunnel.losses.trial ROW DIRECTORY TIMING_AS_JSON proxy-arp|nat [VENV]
"""

import asyncio
import contextlib
import json
import shutil
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from datetime import datetime
from functools import partial
from pathlib import Path

from jepsen_like.cluster.installation import Installation
from jepsen_like.store import write_json
from jepsen_like.tunnel.losses.clients import Conversations, TunnelClient
from jepsen_like.tunnel.losses.counting import ANSWER_WITHIN_S, moves
from jepsen_like.tunnel.losses.machines import SmallMachine
from jepsen_like.tunnel.losses.network import LossesNetwork
from jepsen_like.tunnel.losses.results import RESULT_NAME, RowResult
from jepsen_like.tunnel.losses.rows import ROWS, Row
from jepsen_like.tunnel.losses.sites import GATEWAY_IDS, NUMBERS, ClusterSite, Deployment, PlainServer
from jepsen_like.tunnel.waiting import TrialError, until

SETTLE_S = 15.0  # before the row starts, so that each step of the probes has passed
POLL_S = 0.5  # between polls of the virtual IP's holder
STATUS_WAIT_S = 5.0
PROXY_ARP, NAT = "proxy-arp", "nat"  # the return paths


async def run(
    row: Row,
    logs: Path,
    timing: Mapping[str, int],
    installation: Installation | None = None,
    settle_s: float = SETTLE_S,
) -> RowResult:
    """Measure one row, and copy the logs of the nodes into `logs`. Raises TrialError if the row cannot start."""
    async with contextlib.AsyncExitStack() as stack:
        cluster_machines = _machines(stack, row, len(GATEWAY_IDS))  # first, because they must outlast their processes
        plain_machines = _machines(stack, row, 1)
        cluster_net, cluster_clients = _network(stack, row, len(NUMBERS))
        plain_net, plain_clients = _network(stack, row, 1)
        plain = PlainServer(plain_net, row.layout, plain_clients, plain_machines)
        cluster = await stack.enter_async_context(
            ClusterSite(cluster_net, row.layout, timing, installation, cluster_machines)
        )
        stack.push_async_callback(_keep_logs, cluster, logs)
        await until(partial(cluster.add_clients, cluster_clients), "the clients can be added")
        await until(cluster.are_gateways_healthy, "both gateways are healthy")

        with_cluster = await _connect(stack, row, cluster_net, cluster_clients)
        with_plain = await _connect(stack, row, plain_net, plain_clients)
        holder = await _settle(cluster, settle_s)
        level = (await cluster.clients["witness"].status())["level"]

        started_at = datetime.now().isoformat(timespec="milliseconds")
        start_s = with_cluster.start_s = with_plain.start_s = time.monotonic()
        holders: list[tuple[float, str | None]] = [(0.0, holder)]
        async with asyncio.TaskGroup() as tasks:
            following = tasks.create_task(_follow_address(cluster, start_s, holders))
            await _disturb(row, (cluster, plain), start_s)
            following.cancel()
        await asyncio.sleep(ANSWER_WITHIN_S)
        for machine in (*cluster_machines, *plain_machines):
            machine.check_load()
        return RowResult(
            row=row.name,
            what=row.what,
            watch_s=row.watch_s,
            cluster=with_cluster.loss(row.watch_s),
            plain=with_plain.loss(row.watch_s),
            moves=moves([node_id for _, node_id in holders]),
            holders=holders,
            started_at=started_at,
            level=level,
            resolver_answers=with_cluster.resolver_answers,
        )


def _machines(stack: contextlib.AsyncExitStack, row: Row, count: int) -> list[SmallMachine]:
    if not row.layout.has_small_machines:
        return []
    return [stack.enter_context(contextlib.closing(SmallMachine())) for _ in range(count)]


def _network(stack: contextlib.AsyncExitStack, row: Row, machines: int) -> tuple[LossesNetwork, list[TunnelClient]]:
    net = stack.enter_context(contextlib.closing(LossesNetwork(machines)))
    return net, [TunnelClient(net.near, number, habit) for number, habit in enumerate(row.clients)]


async def _connect(
    stack: contextlib.AsyncExitStack, row: Row, net: LossesNetwork, clients: list[TunnelClient]
) -> Conversations:
    for client in clients:
        client.configure(row.layout.virtual_ip)
    conversations = stack.enter_context(contextlib.closing(Conversations(net, clients)))

    async def are_connected() -> bool:
        return conversations.are_connected()

    await until(are_connected, "the clients reach the server")
    return conversations


async def _settle(cluster: ClusterSite, settle_s: float) -> str:
    """Wait until the row can start, and return the holder."""
    holder = await until(cluster.owner_of_address, "a gateway holds the virtual IP")
    await asyncio.sleep(settle_s)
    leader = cluster.assign_roles(holder)
    await until(partial(cluster.is_led_by, leader), f"{leader} leads")
    if await until(cluster.owner_of_address, "a gateway holds the virtual IP") != holder:
        raise TrialError("the virtual IP moved before any disturbance; on a busy machine, choose a slower --timing")
    return holder


async def _disturb(row: Row, sites: Sequence[Deployment], start_s: float) -> None:
    """Run the row's steps, and return when it is over."""
    for at_s, disturbance in row.steps:
        await asyncio.sleep(start_s + at_s - time.monotonic())
        for site in sites:
            disturbance(site)
    await asyncio.sleep(start_s + row.watch_s - time.monotonic())


async def _follow_address(cluster: ClusterSite, start_s: float, holders: list[tuple[float, str | None]]) -> None:
    """Append each holder change to the list, until cancelled."""
    while True:
        await asyncio.sleep(POLL_S)
        holder = await cluster.owner_of_address()
        if holder != holders[-1][1]:
            holders.append((round(time.monotonic() - start_s, 1), holder))


async def _keep_logs(cluster: ClusterSite, logs: Path) -> None:
    """Keep each node's log, and its last status if it still responds."""
    for node_id in cluster.node_ids:
        shutil.copy(cluster.log_path(node_id), logs)
        with contextlib.suppress(TimeoutError):
            write_json(logs / f"{node_id}.json", await asyncio.wait_for(cluster.status(node_id), STATUS_WAIT_S))


def main(name: str, directory: str, timing: str, return_path: str, environment: str | None = None) -> None:
    """Run a row, and write its result into the directory."""
    installation = None if environment is None else Installation(environment, version="")
    row = ROWS[name]
    row = replace(row, layout=replace(row.layout, masquerades=return_path == NAT))
    result = asyncio.run(run(row, Path(directory), json.loads(timing), installation))
    write_json(Path(directory) / RESULT_NAME, asdict(result))


if __name__ == "__main__":
    main(*sys.argv[1:])
