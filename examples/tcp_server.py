"""A TCP server that numbers a client's lines, and continues the count at any node.

Usage: python tcp_server.py CLUSTER_CONF NODE_ID

A client first sends "login", or "ID SECRET COUNTER" to reconnect. A real server needs
TLS to protect that secret. These lines tell a client to leave:

    leave DRAIN ADDRESS     Reconnect there soon. Until then, you are still served here.
    bye MOVED ADDRESS       Your session is moving there.
    bye DISPLACED           Another connection is taking it, so do not take it back.
    bye SESSION_TERMINATED  Log in again. The same goes for SESSION_NOT_FOUND.
    bye REASON              Back off, and reconnect at any server.
"""

import asyncio
import hashlib
import json
import secrets
import signal
import sys
from asyncio import StreamReader, StreamWriter
from functools import partial
from typing import NamedTuple
from weakref import WeakKeyDictionary

from raftstore import (
    Binding,
    ClusterConfig,
    EndReason,
    MoveCause,
    Node,
    Notice,
    RaftstoreError,
    Reason,
    SessionHandle,
    SessionHost,
)

# A session lasts until its handle is closed, so disconnect silent clients.
IDLE_S = 300


class Client(NamedTuple):
    writer: StreamWriter
    state: dict[str, int]


clients: WeakKeyDictionary[SessionHandle, Client] = WeakKeyDictionary()


def send_away(handle: SessionHandle, notice: Notice) -> None:
    address = notice.public_address or "anywhere"
    clients[handle].writer.write(f"leave DRAIN {address}\n".encode())


def why_ended(handle: SessionHandle) -> str:
    if handle.move is not None and handle.move.cause is not MoveCause.ROAM:
        return f"MOVED {handle.move.public_address or 'anywhere'}"
    if handle.reason in (EndReason.MOVED, EndReason.REPLACED, EndReason.NEW_LOGIN):
        return "DISPLACED"
    return str(handle.reason)


def hang_up(writer: StreamWriter, reason: str) -> None:
    if not writer.is_closing():
        writer.write(f"bye {reason}\n".encode())
        writer.close()


def release(handle: SessionHandle) -> bytes | None:
    if handle not in clients:  # Its login or reconnect did not return.
        return None
    hang_up(clients[handle].writer, why_ended(handle))
    return json.dumps(clients[handle].state).encode()


def new_host(node: Node) -> SessionHost:
    return SessionHost(node, on_notice=send_away, on_release=release, release_veto=False)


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
    if len(words) != 3 or not words[2].isdecimal():
        raise ValueError('the first line must be "login" or "ID SECRET COUNTER"')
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
            state = json.loads(handle.value or b"")
            clients[handle] = Client(writer, state)
            while (line := await read_line(reader)) and handle.is_live:
                state["lines"] += 1
                writer.write(b"%d %s" % (state["lines"], line))
                await asyncio.wait_for(writer.drain(), IDLE_S)
        hang_up(writer, why_ended(handle))  # A line may arrive before `release` runs.
    except RaftstoreError as refusal:
        print(f"refusing a client: {refusal}", file=sys.stderr)
        if refusal.reason not in (None, Reason.REPLAY_DETECTED):
            hang_up(writer, str(refusal.reason))
    except (OSError, ValueError) as problem:
        print(f"closing a connection: {problem!r}", file=sys.stderr)
    finally:
        writer.close()


async def main(config_file: str, node_id: str) -> None:
    node = Node(ClusterConfig.load(config_file), node_id)
    host = new_host(node)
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
    server.close()  # Open connections stay, so that their clients get the notice.
    await node.stop(drain=failure.cancelled())
    if not failure.cancelled():
        sys.exit(failure.result())


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    asyncio.run(main(*sys.argv[1:]))
