"""Removes all clients that have expired, or enables those that a wrong clock has expired early."""

from collections.abc import Callable, Iterable, Iterator, Mapping

from raftstore.client import Client
from raftstore.errors import Rejected, Unavailable
from raftstore.manage.cluster import Cluster
from raftstore.manage.errors import RefusedError
from raftstore.manage.progress import Progress, silent
from raftstore.manage.wireguard.batches import batch_bounds
from raftstore.manage.wireguard.clients import CHANGE_ATTEMPTS_MAX, enabling, gateways_of, removing
from raftstore.manage.wireguard.hosts import hosts_in_use, statuses_in_reach
from raftstore.system.wording import counted
from raftstore.types import Reason
from raftstore.wireguard.clients.batches import Changes, batches
from raftstore.wireguard.clients.entry import DISABLED
from raftstore.wireguard.clients.expiry import expired_in
from raftstore.wireguard.clients.retired import Retired
from raftstore.wireguard.clients.roster import Roster

Plan = Callable[[Mapping[str, bytes]], Iterable[tuple[str, Changes]]]  # maps the entries to the remaining changes


async def remove_expired_wireguard_clients(cluster: Cluster, *, progress: Progress = silent) -> list[str]:
    """Remove the clients that have expired, and return their names. After an interruption, call this again.

    A client is removed only if its gateway has expired it and its date has also passed on this machine, so a single
    wrong clock removes no client. `progress` is notified of how many are kept for that reason. A client that an
    operator disabled is kept too.
    """
    gateways_of(cluster)
    early: list[str] = []

    def plan(entries: Mapping[str, bytes]) -> Iterator[tuple[str, Changes]]:
        nonlocal early
        on_time, early = expired_in(entries)
        retired = Retired(entries)
        return ((name, removing(entries, name, retired)) for name in on_time)

    async with cluster.connect() as client:
        removed = await _change_clients(cluster, client, plan)
    if early:
        stay = counted(len(early), "expired client was kept", "expired clients were kept")
        progress(
            f"{stay}, because the date is in the future. Check the clocks, then run "
            "`raftstore wireguard enable --expired-early`."
        )
    return removed


async def enable_wireguard_clients_expired_early(cluster: Cluster) -> list[str]:
    """Enable the clients that expired before their dates by this machine's clock, and return their names.

    Correct the gateways' clocks first, or the clients expire again. If a client fails the checks of
    `enable_wireguard_client`, the others are enabled, and then RefusedError names it.
    """
    gateways = gateways_of(cluster)
    refusals: list[RefusedError] = []

    def plan(entries: Mapping[str, bytes]) -> Iterator[tuple[str, Changes]]:
        refusals.clear()
        early = expired_in(entries).early
        places = {DISABLED + name for name in early}
        others = {place: value for place, value in entries.items() if place not in places}
        roster = Roster(others, cluster.config, hosts)
        for name in early:
            try:
                yield name, enabling(entries, name, roster)
            except RefusedError as refusal:
                refusals.append(refusal)

    async with cluster.connect() as client:
        applied = await client.cluster_map()
        hosts = await hosts_in_use(cluster, gateways, applied, await statuses_in_reach(cluster))
        enabled = await _change_clients(cluster, client, plan)
    if refusals:
        raise RefusedError(f"enabled {len(enabled)} of {len(enabled) + len(refusals)} clients. {refusals[0]}")
    return enabled


async def _change_clients(cluster: Cluster, client: Client, plan: Plan) -> list[str]:
    """Follow the plan, and return the changed clients. After a concurrent change, plan again."""
    bounds = batch_bounds(cluster.config, await client.cluster_map())
    changed: list[str] = []
    failures = 0  # in a row
    while True:
        try:
            version, entries = await client.read_table()
            for batch in batches(plan(entries), bounds):
                version = await client.change_table(version, batch.changes)
                changed += batch.names
                failures = 0
        except Rejected as refusal:
            failures += 1
            if refusal.reason is not Reason.VERSION_MISMATCH or failures == CHANGE_ATTEMPTS_MAX:
                raise
        except Unavailable as refusal:
            if changed:
                refusal.add_note(f"{counted(len(changed), 'client is', 'clients are')} done. Repeat this for the rest")
            raise
        else:
            return changed
