"""Opens a node's Unix socket, and upgrades the connection from HTTP to the worker protocol."""

import asyncio
import errno
import os
import socket
import stat
from contextlib import suppress

import orjson

from raftstore.client.reading import RequestFailed, raise_outcome
from raftstore.protocol.session_rows import PREFER, PREFER_ROWS
from raftstore.protocol.worker_wire import WORKER_LINE_BYTES_MAX, WORKER_PATH, WORKER_PROTOCOL
from raftstore.system.socket_paths import short_path

_REQUEST = (
    f"GET {WORKER_PATH} HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: {WORKER_PROTOCOL}\r\n"
    f"{PREFER}: {PREFER_ROWS}\r\n\r\n"
)
_END_OF_HEAD = b"\r\n\r\n"


async def dial(path: str, protocol: asyncio.Protocol) -> None:
    """Connect `protocol` to the node. Raises OSError, or the RaftstoreError that the node responded with."""
    loop = asyncio.get_running_loop()
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.setblocking(False)
        _connect(connection, path)
        await loop.sock_sendall(connection, _REQUEST.encode())
        answer = await _read_until(connection, b"", _END_OF_HEAD)
        head, _, body = answer.partition(_END_OF_HEAD)
        status = head[len("HTTP/1.1 ") :][:3]
        if status != b"101":
            _raise_refusal(path, status, await _read_until(connection, body, b"\n"))
        await loop.create_unix_connection(lambda: protocol, sock=connection)
    except BaseException:
        connection.close()
        raise


def _connect(connection: socket.socket, path: str) -> None:
    try:
        with short_path(path) as reachable:
            connection.connect(reachable)  # On a Unix socket this succeeds or fails immediately.
    except PermissionError as denial:
        raise PermissionError(denial.errno, f"{denial.strerror}; {_way_in(path)}") from None
    except ConnectionRefusedError:
        if not stat.S_ISSOCK(os.stat(path).st_mode):  # Linux reports that like the socket of a node that has died.
            raise OSError(errno.ENOTSOCK, "that path is not a socket") from None
        raise


def _way_in(path: str) -> str:
    """Say how this process can get access. It names ids, because a lookup of their names could block the loop."""
    with suppress(OSError):
        found = os.stat(path)
        if found.st_mode & stat.S_IWGRP and found.st_gid not in (os.getegid(), *os.getgroups()):
            return (
                f"this process (uid {os.geteuid()}) is not in the node's worker_group (gid {found.st_gid}), so add its "
                "user to that group, and restart it"
            )
    return (
        f"a worker under another user than the node's (here uid {os.geteuid()}) needs worker_group in cluster.conf, "
        "the socket run-workers/ID.sock, and permission to enter the directories above it"
    )


async def _read_until(connection: socket.socket, received: bytes, end: bytes) -> bytes:
    while end not in received and len(received) < WORKER_LINE_BYTES_MAX:
        more = await asyncio.get_running_loop().sock_recv(connection, WORKER_LINE_BYTES_MAX)
        if not more:
            raise ConnectionResetError("the connection was closed")
        received += more
    return received


def _raise_refusal(path: str, status: bytes, body: bytes) -> None:
    number = int(status) if status.isdigit() else 0
    if number == 404:
        raise RequestFailed(path, number, "this node's release does not support workers; upgrade it")
    try:
        fields = orjson.loads(body)
    except orjson.JSONDecodeError:
        fields = None
    raise_outcome(path, number, fields if isinstance(fields, dict) else {})
