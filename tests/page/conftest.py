"""Provides a cluster of fake nodes, its page, and a browser."""

import pytest
from aiohttp import web

from raftstore.cli.page import explain
from raftstore.cli.target import Target
from raftstore.page.changes import Changes
from raftstore.page.server import application
from raftstore.page.watch import ClusterWatch
from tests.cli.wireguard_rig import gateways  # noqa: F401
from tests.page.rig import TOKEN
from tests.support import browser as browsers
from tests.support.fake_cluster import cluster  # noqa: F401


@pytest.fixture
def serve(cluster):  # noqa: F811
    """Serves the page of the fake cluster, with cluster.conf as it is at that time, and returns its address."""
    runners = []

    async def start(manage, login):
        target = Target(cluster.path)
        changes = Changes(target, explain) if manage else None
        app = application(ClusterWatch(target, fresh_s=0, login=login), TOKEN, changes)
        runner = web.AppRunner(app, access_log=None)
        runners.append(runner)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        return f"http://127.0.0.1:{runner.addresses[0][1]}/{TOKEN}/"

    yield lambda manage=False, login=None: cluster.on_loop(start(manage, login))
    for runner in runners:
        cluster.on_loop(runner.cleanup())


@pytest.fixture
def address(serve):
    return serve()


@pytest.fixture
def managed(gateways, serve):  # noqa: F811
    """The address of a page that may change the clients."""
    return serve(manage=True)


@pytest.fixture(scope="module")
def chromium():
    if browsers.path() is None:
        pytest.skip(browsers.MISSING)
    with browsers.browser() as found:
        yield found


@pytest.fixture
def page(serve, chromium):
    """The browser. It leaves the page before its server stops, because the page would keep polling.

    The page gets no chance to ask whether it may be left.
    """
    chromium.problems.clear()
    chromium.size(1400, 900)
    yield chromium
    chromium.ask("BeforeUnloadEvent.prototype.preventDefault = () => {}")
    chromium.call("Emulation.setTimezoneOverride", timezoneId="")
    chromium.open("about:blank")
    chromium.frames()
