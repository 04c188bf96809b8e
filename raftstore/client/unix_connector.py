"""Connects the client with a Unix socket, however deep its directory is."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import aiohttp
from aiohttp.client_proto import ResponseHandler

from raftstore.system.socket_paths import is_long, short_path


def unix_connector(path: str) -> aiohttp.UnixConnector:
    """Return a connector for this socket. It has no limit of connections, because the client has its own."""
    return _LongPathConnector(path) if is_long(path) else aiohttp.UnixConnector(path, limit=0)


class _LongPathConnector(aiohttp.UnixConnector):
    """Looks the directory up for each connection, because a node makes it only when it starts."""

    def __init__(self, path: str) -> None:
        super().__init__(path, limit=0)
        self._long_path = path

    async def _create_connection(self, req: aiohttp.ClientRequest, *args: Any, **more: Any) -> ResponseHandler:
        with ExitStack() as stack:
            try:
                self._path = stack.enter_context(short_path(self._long_path))  # aiohttp reads it before it waits.
            except OSError as problem:
                raise aiohttp.ClientConnectorError(req.connection_key, problem) from None
            return await super()._create_connection(req, *args, **more)
