"""Each public interface to a cluster of one node, behind calls that a test can await whether they block or not."""

import inspect
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import pytest

from raftstore import (
    BlockingSessionHost,
    BlockingWorkerHost,
    SessionHost,
    WorkerHost,
    blocking_local_cluster,
    local_cluster,
)
from raftstore.client import Client
from tests.node.handles.rig import CALM, socket_of

ASYNC_HOSTS = ["SessionHost", "WorkerHost"]
# The blocking classes share their checks with the others, so the quick tests leave them out.
HOSTS = [*ASYNC_HOSTS, *(pytest.param(f"Blocking{name}", marks=pytest.mark.slow) for name in ASYNC_HOSTS)]
NODES = ["Node", "Client", pytest.param("BlockingNode", marks=pytest.mark.slow)]


@asynccontextmanager
async def opened(name, **options):
    """Yield the object of the class with this name. A host gets the options."""
    if name.startswith("Blocking"):
        with blocking_local_cluster(1, timing=CALM) as nodes:
            node = nodes["vpn-1"]
            if name == "BlockingWorkerHost":
                with BlockingWorkerHost(socket_of(node), **options) as host:
                    yield host
            else:
                yield node if name == "BlockingNode" else BlockingSessionHost(node, **options)
        return
    async with local_cluster(1, timing=CALM) as nodes:
        node = nodes["vpn-1"]
        if name == "WorkerHost":
            async with WorkerHost(socket_of(node), **options) as host:
                yield host
        elif name == "Client":
            async with Client(f"unix:{socket_of(node)}") as client:
                yield client
        else:
            yield node if name == "Node" else SessionHost(node, **options)


async def done(call):
    """Return the result of a call. That of a generator is its first item."""
    if isinstance(call, AsyncIterator):
        try:
            return await anext(call)
        finally:
            await call.aclose()
    if isinstance(call, Iterator):
        return next(call)
    return await call if inspect.isawaitable(call) else call
