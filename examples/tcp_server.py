"""A TCP server that numbers a client's lines, and continues the count at any node.

Usage: python tcp_server.py CLUSTER_CONF NODE_ID

A client first sends "login", or "ID SECRET COUNTER" to reconnect. A real server needs TLS to protect that secret.
"""

import asyncio
import hashlib
import json
import secrets
import signal
import sys
from functools import partial
from weakref import WeakKeyDictionary

from raftstore import Binding, ClusterConfig, Node, RaftstoreError, SessionHandle, SessionHost

IDLE_S = 300  # `keep_alive` renews a session until its handle is closed, so disconnect silent clients.
states: WeakKeyDictionary[SessionHandle, dict[str, int]] = WeakKeyDictionary()


def last_value(handle: SessionHandle) -> bytes | None:
    return json.dumps(states[handle]).encode() if handle in states else None


def digest(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()  # Values reach backups, so store only a hash.


async def bind(host: SessionHost, request: list[str], writer: asyncio.StreamWriter) -> SessionHandle:
    binding = Binding("lines", "tcp", "{}:{}".format(*writer.get_extra_info("peername")))
    if request == ["login"]:
        secret = secrets.token_hex(16)
        handle = await host.login(binding=binding, value=json.dumps({"digest": digest(secret), "lines": 0}).encode())
        writer.write(f"{handle.session_id} {secret}\n".encode())
        return handle
    session_id, secret, counter = request
    session = await host.get(session_id)  # Verify the client with `session.value`.
    if not secrets.compare_digest(json.loads(session.value or b"")["digest"], digest(secret)):
        raise ValueError("wrong secret")
    return await host.reconnect(session, binding=binding, counter=int(counter))


async def serve(host: SessionHost, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        request = await asyncio.wait_for(reader.readline(), IDLE_S)
        async with await bind(host, request.decode().split(), writer) as handle:
            state = states[handle] = json.loads(handle.value or b"")  # Continue from `handle.value`: it may be newer.
            while (line := await asyncio.wait_for(reader.readline(), IDLE_S)) and handle.is_live:
                state["lines"] += 1
                writer.write(b"%d %s" % (state["lines"], line))
                await asyncio.wait_for(writer.drain(), IDLE_S)
    except (RaftstoreError, OSError, ValueError) as problem:
        print(f"closing a connection: {problem!r}", file=sys.stderr)
    finally:
        writer.close()


async def main(config_file: str, node_id: str) -> None:
    node = Node(ClusterConfig.load(config_file), node_id, api=True)
    host = SessionHost(node, keep_alive=True, on_release=last_value, release_veto=False)
    address = node.config.node(node_id).public_address
    if address is None:
        sys.exit(f"{node_id} needs a public_address in {config_file}")
    server = await asyncio.start_server(partial(serve, host), address.host, address.port)

    await node.start(wait_ms=None)
    failure = asyncio.create_task(node.wait_failed())  # Run until the node fails, or a signal cancels this wait.
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, failure.cancel)
    await asyncio.wait([failure])
    server.close()
    await node.stop(drain=failure.cancelled())
    if not failure.cancelled():
        sys.exit(failure.result())


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    asyncio.run(main(*sys.argv[1:]))
