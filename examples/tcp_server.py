"""A TCP server that numbers a client's lines, and continues the count at any node.

Usage: python tcp_server.py CLUSTER_CONF NODE_ID

A client first sends "login", or "ID SECRET COUNTER" to reconnect. A real server needs
TLS to protect that secret.
"""

import asyncio
import hashlib
import json
import secrets
import signal
import sys
from asyncio import StreamReader, StreamWriter
from functools import partial
from weakref import WeakKeyDictionary

from raftstore import (
    Binding,
    ClusterConfig,
    Node,
    RaftstoreError,
    SessionHandle,
    SessionHost,
)

# A session lasts until its handle is closed, so disconnect silent clients.
IDLE_S = 300
states: WeakKeyDictionary[SessionHandle, dict[str, int]] = WeakKeyDictionary()


def last_value(handle: SessionHandle) -> bytes | None:
    return json.dumps(states[handle]).encode() if handle in states else None


def digest(secret: str) -> str:
    """Values reach backups, so they store only this hash of the secret."""
    return hashlib.sha256(secret.encode()).hexdigest()


async def bind(host: SessionHost, line: bytes, writer: StreamWriter) -> SessionHandle:
    binding = Binding("lines", "tcp", "{}:{}".format(*writer.get_extra_info("peername")))
    words = line.decode().split()
    if words == ["login"]:
        secret = secrets.token_hex(16)
        value = json.dumps({"digest": digest(secret), "lines": 0}).encode()
        handle = await host.login(binding=binding, value=value)
        writer.write(f"{handle.session_id} {secret}\n".encode())
        return handle
    session_id, secret, counter = words
    session = await host.get(session_id)  # Verify the client with `session.value`.
    stored = json.loads(session.value or b"")["digest"]
    if not secrets.compare_digest(stored, digest(secret)):
        raise ValueError("wrong secret")
    return await host.reconnect(session, binding=binding, counter=int(counter))


async def read_line(reader: StreamReader) -> bytes:
    return await asyncio.wait_for(reader.readline(), IDLE_S)


async def serve(host: SessionHost, reader: StreamReader, writer: StreamWriter) -> None:
    try:
        request = await read_line(reader)
        async with await bind(host, request, writer) as handle:
            # Continue from `handle.value`, which may be newer than `session.value`.
            state = states[handle] = json.loads(handle.value or b"")
            while (line := await read_line(reader)) and handle.is_live:
                state["lines"] += 1
                writer.write(b"%d %s" % (state["lines"], line))
                await asyncio.wait_for(writer.drain(), IDLE_S)
    except (RaftstoreError, OSError, ValueError) as problem:
        print(f"closing a connection: {problem!r}", file=sys.stderr)
    finally:
        writer.close()


async def main(config_file: str, node_id: str) -> None:
    node = Node(ClusterConfig.load(config_file), node_id)
    host = SessionHost(node, on_release=last_value, release_veto=False)
    address = node.config.node(node_id).public_address
    if address is None:
        sys.exit(f"{node_id} needs a public_address in {config_file}")
    server = await asyncio.start_server(partial(serve, host), address.host, address.port)

    await node.start(wait_ms=None)
    # Run until the node fails, or a signal cancels this wait.
    failure = asyncio.create_task(node.wait_failed())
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
