"""Connects the client to a Unix socket, however long its path is."""

from typing import Any

import aiohttp
from aiohttp.connector import Connection

from raftstore.system.socket_paths import Shortcut, is_long


def unix_connector(path: str) -> aiohttp.UnixConnector:
    """Return a connector for this socket. It has no connection limit, because the client has its own."""
    return _LongPathConnector(path) if is_long(path) else aiohttp.UnixConnector(path, limit=0)


class _LongPathConnector(aiohttp.UnixConnector):
    """Resolves the directory for each request, because a node creates it only when it starts."""

    def __init__(self, path: str) -> None:
        self._shortcut = Shortcut(path)
        super().__init__(self._shortcut.path, limit=0)

    async def connect(self, req: aiohttp.ClientRequest, *args: Any, **more: Any) -> Connection:
        try:
            self._shortcut.look_up()
        except OSError as problem:
            raise aiohttp.ClientConnectorError(req.connection_key, problem) from None
        return await super().connect(req, *args, **more)

    def close(self, **options: Any) -> Any:
        self._shortcut.close()
        return super().close(**options)
