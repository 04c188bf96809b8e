"""A puppet that embeds its node: `python -m jepsen_like.opening.handles.embedded CONFIG NODE [OPTION ...]`.

It has a `Node` and a `SessionHost`, as the README's program does. Only its API differs, which can cut the node off.
"""

import asyncio
import sys
from contextlib import AsyncExitStack, suppress
from functools import partial

from jepsen_like.opening.handles.puppet import Puppet, obey
from raftstore import ClusterConfig, Node, SessionHost, Unavailable
from raftstore.node.http.server import AdminServer
from raftstore.service import configure_logging


async def main(config: str, node_id: str, *options: str) -> None:
    """Serve requests until the process is killed. It outlives a stop of its node, but not a failure."""
    configure_logging(node_id, "info", "text")
    node = Node(ClusterConfig.load(config), node_id, api=False)
    running = AsyncExitStack()
    puppet = Puppet(partial(SessionHost, node), running.aclose, options)
    await node.start(wait_ms=None)
    await running.enter_async_context(AdminServer(node, debug_faults=True))
    running.push_async_callback(node.stop)
    await asyncio.gather(obey(puppet), _exit_if_failed(node))


async def _exit_if_failed(node: Node) -> None:
    with suppress(Unavailable):  # It was stopped.
        raise RuntimeError(f"the node has failed: {await node.wait_failed()}")


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
