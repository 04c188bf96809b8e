"""The server of tcp_server.py in a pod of Kubernetes, whose manifest sets RAFTSTORE_CONFIG and NODE_ID."""

import asyncio
import logging
import os
import signal
import sys
from functools import partial

from tcp_server import new_host, serve

from raftstore import ClusterConfig, Node

PORT = 4500
HEALTH_PORT = 7600


async def main(config_file: str, node_id: str) -> None:
    # A pod that only waits, for its name or for the other nodes, must stay up and answer its probes.
    node = Node(ClusterConfig.load(config_file), node_id, wait_for_address=True, health_port=HEALTH_PORT)
    host = new_host(node)
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    server = await asyncio.start_server(partial(serve, host), port=PORT)

    await node.start(wait_ms=None)
    failure = asyncio.create_task(node.wait_failed())
    await asyncio.wait([failure, asyncio.create_task(stop.wait())], return_when=asyncio.FIRST_COMPLETED)
    cause = failure.result() if failure.done() else None
    failure.cancel()
    server.close()  # Open connections stay, so that their clients get the notice.
    await node.stop(drain=cause is None)
    if cause is not None:
        sys.exit(cause)


if __name__ == "__main__":
    logging.basicConfig(level="INFO")
    asyncio.run(main(os.environ["RAFTSTORE_CONFIG"], os.environ["NODE_ID"]))
