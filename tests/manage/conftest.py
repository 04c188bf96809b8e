"""Runs a test with a cluster of real nodes."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from tests.support.site import Site


@pytest.fixture
def run(tmp_path):
    """Run a test with a cluster that serves."""

    @asynccontextmanager
    async def running(size, public_addresses, settings):
        site = Site(tmp_path, size, public_addresses, settings)
        try:
            for node_id in site.config.node_ids:
                await site.start(node_id)
            if not site.config.is_sticky:
                await site.nodes["vpn-1"].bootstrap()
            await site.seated()
            yield site
        finally:
            await site.stop(*site.nodes)

    def run(test, size=3, public_addresses=None, **settings):
        async def whole():
            async with running(size, public_addresses or {}, settings) as site:
                await test(site)

        asyncio.run(whole())

    return run
