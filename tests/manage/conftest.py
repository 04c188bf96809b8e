"""Provides a cluster of real nodes."""

from contextlib import asynccontextmanager

import pytest

from tests.support.site import OperatedCluster


@pytest.fixture
def running(tmp_path):
    """A context manager for a `OperatedCluster` whose cluster is serving."""

    @asynccontextmanager
    async def running(size=3, public_addresses=None, **settings):
        site = OperatedCluster(tmp_path, size, public_addresses or {}, settings)
        try:
            for node_id in site.config.node_ids:
                await site.start(node_id)
            if not site.config.is_sticky:
                await site.nodes["vpn-1"].bootstrap()
            await site.seated()
            yield site
        finally:
            await site.stop(*site.nodes)

    return running
