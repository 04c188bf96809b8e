"""Three real gateways go through routine work and outages, and the alert rules run on their real series.

Where a state persists, such as a node being stopped for an upgrade, the recording repeats its last scrape so that the
test need not wait.
"""

import asyncio
import contextlib
import time

import aiohttp
import pytest

from jepsen_like.tunnel.user import why_no_laboratory
from raftstore import manage
from raftstore.manage import Cause
from raftstore.testing.network import Site
from raftstore.testing.waiting import until
from tests.support.prometheus import Recording, promtool

pytestmark = pytest.mark.real_clock

# A lease that expires because the machine is busy would rightly page.
TIMING = {"lease_ttl_ms": 5_000, "election_timeout_min_ms": 800, "election_timeout_max_ms": 1_200}
PAGE_WITHIN_S = 25  # after `raftstore status` has reported the outage
UPGRADE_S = 45  # longer than any rule waits before it pages
REMOVALS = 5
WAIT_S = 60
FORWARD_DROP = "table inet docker { chain forward { type filter hook forward priority 0; policy drop; }; }"


class AnnouncingSite(Site):
    """Its announce program fails while the file `cloud-is-down` exists."""

    def __init__(self):
        super().__init__(TIMING, mode="floating")
        self.cloud_is_down = self.directory / "cloud-is-down"
        self._program = self.directory / "announce"
        self._program.write_text(f"#!/bin/sh\n[ ! -e {self.cloud_is_down} ]\n")
        self._program.chmod(0o755)

    def options(self, node_id):
        return ["--announce", str(self._program)]


class Monitor:
    """Scrapes all nodes once a second."""

    def __init__(self, site, directory):
        self.cluster = manage.Cluster(site.directory / "cluster.conf", timeout_s=WAIT_S)
        self._recording = Recording(directory, interval_s=1)
        self._directory = directory
        self._site = site
        self._turn = asyncio.Lock()

    async def run(self):
        while True:
            begun_s = time.monotonic()
            await self.scrape()
            await asyncio.sleep(begun_s + 1 - time.monotonic())

    async def scrape(self, hold_s=0):
        async with self._turn:
            pages = await asyncio.gather(*map(self._page_of, self._site.node_ids))
            self._recording.scrape(dict(zip(self._site.node_ids, pages, strict=True)))
            self._recording.hold(hold_s)

    async def _page_of(self, node_id):
        connector = aiohttp.UnixConnector(self._site.endpoint(node_id).removeprefix("unix:"))
        async with aiohttp.ClientSession(connector=connector) as session:
            with contextlib.suppress(aiohttp.ClientError):
                async with session.get("http://node/metrics", raise_for_status=True) as answer:
                    return await answer.text()
        return None

    async def until_status(self, is_reached):
        async def reached():
            health = await manage.check_health(self.cluster)
            return health if is_reached(health) else None

        return await until(reached, within_s=WAIT_S, poll_s=0.3)

    async def holder(self, causes=()):
        """Wait until only these things are wrong, and return the gateway that has announced the virtual IP."""

        def holders(health):
            statuses = (view for view in health.views.values() if isinstance(view, dict))
            return [status["node"] for status in statuses if status.get("address", {}).get("state") == "announced"]

        return holders(await self.until_status(lambda health: health.causes == list(causes) and holders(health)))[0]

    async def assert_pages(self, alert, cause):
        """Wait until `raftstore status` names the cause, and check that this alert follows."""
        await self.until_status(lambda health: cause in health.causes)
        await self.scrape(hold_s=PAGE_WITHIN_S)
        await self.assert_raised([alert], only=f'severity="page",cause="{cause}"')

    async def assert_no_page(self):
        """Check that nothing has paged in this recording. A failure names the alert."""
        async with self._turn:
            await asyncio.to_thread(self._recording.assert_raised, [], only='severity="page"')

    async def assert_raised(self, wanted, **selection):
        """Check the alerts since the last check, and start a new recording."""
        async with self._turn:
            await asyncio.to_thread(self._recording.assert_raised, wanted, **selection)
            self._recording = Recording(self._directory, interval_s=1)


async def do_routine_work(site, monitor):
    cluster = monitor.cluster
    for number in range(REMOVALS):
        await manage.add_wireguard_client(cluster, f"guest-{number}")
        await until(lambda n=number: is_served(site, f"guest-{n}"), within_s=WAIT_S)
        withdraw = manage.remove_wireguard_client if number else manage.disable_wireguard_client
        await withdraw(cluster, f"guest-{number}")
    await manage.transfer_leadership(cluster)
    await manage.move_wireguard_address(cluster, min(set(site.node_ids) - {await monitor.holder()}))
    for node_id in site.node_ids:
        await monitor.holder()
        await manage.drain_node(cluster, node_id)
        site.processes[node_id].terminate()
        await site.wait_ended(node_id, WAIT_S)
        await monitor.holder([Cause.NODE_AWAY])
        await monitor.scrape(hold_s=UPGRADE_S)
        site.start(node_id)
        await site.wait_ready(node_id)
    await monitor.holder()
    await monitor.scrape(hold_s=UPGRADE_S)


async def is_served(site, name):
    return any([name in (await client.status())["clients"] for client in site.clients.values()])


async def test_routine_work_pages_nobody_and_an_outage_does(tmp_path, monkeypatch):
    if why := why_no_laboratory():
        pytest.skip(why)
    promtool("--version")
    monkeypatch.setattr("raftstore.testing.processes.READY_WAIT_S", WAIT_S)
    async with AnnouncingSite() as site, asyncio.TaskGroup() as tasks:
        monitor = Monitor(site, tmp_path)
        await manage.add_wireguard_client(monitor.cluster, "alice")
        await monitor.holder()
        scraping = tasks.create_task(monitor.run())

        await do_routine_work(site, monitor)
        await monitor.assert_no_page()
        await monitor.assert_raised(["ticket"], by="severity")  # for the nodes that were down

        for host in site.hosts.values():
            host.run("nft", "-f", "-", text=FORWARD_DROP)
        await monitor.assert_pages("RaftstoreNoGatewayFit", Cause.NO_GATEWAY_FIT)
        for host in site.hosts.values():
            host.run("nft", "delete table inet docker")

        holder = await monitor.holder()
        site.cloud_is_down.touch()
        site.kill(holder)
        await until(lambda: all("cannot announce" in site.log(name) for name in site.running()), within_s=WAIT_S)
        await monitor.assert_pages("RaftstoreNoHolder", Cause.VIRTUAL_IP_UNANNOUNCED)
        scraping.cancel()
