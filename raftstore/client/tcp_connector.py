"""Connects the client to a TCP port: finds the node's addresses, and checks who answers there."""

import asyncio
import copy
import socket
import ssl
from collections.abc import Mapping
from contextlib import suppress
from ipaddress import ip_address
from typing import Any, NamedTuple

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.connector import Connection
from yarl import URL

from raftstore.client.reading import NameUnresolved, Unreachable
from raftstore.system.lookups import NAME_SERVER_WAIT_S, host_name
from raftstore.system.shell import shell_command

# A new connection waits this long for the name server, and then goes to the last known address.
NEW_ADDRESS_WAIT_S = 0.5
NEW_ADDRESS_SHARE = 0.25  # That wait also takes at most this share of the client's timeout.
LOCAL_SHARE = 0.5  # A silent local port takes at most this share of the client's timeout. Then its endpoint is tried.


class NodeResolver(AbstractResolver):
    """Keeps a slow name server from using up the time in which the node must answer. Raises NameUnresolved."""

    def __init__(self, endpoint: str, timeout_s: float) -> None:
        self._endpoint = endpoint
        self._wait_s = min(NEW_ADDRESS_WAIT_S, timeout_s * NEW_ADDRESS_SHARE)
        self._name = _name_in(endpoint)

    async def prepare(self) -> None:
        """Wait until an address is known. A call does this before its timeout starts."""
        if self._name is not None and not host_name(self._name).addresses:
            await self._addresses(self._name, NAME_SERVER_WAIT_S)

    async def resolve(self, host: str, port: int = 0, family: int = socket.AF_UNSPEC) -> list[ResolveResult]:
        """Return the addresses for a new connection."""
        return [
            ResolveResult(
                hostname=host,
                host=address,
                port=port,
                family=socket.AF_INET6 if ":" in address else socket.AF_INET,
                proto=0,
                flags=socket.AI_NUMERICHOST,
            )
            for address in await self._addresses(host, self._wait_s)
        ]

    async def close(self) -> None:
        """Do nothing, because the lookups belong to the process."""

    async def _addresses(self, name: str, wait_s: float) -> list[str]:
        try:
            return await host_name(name).resolve(wait_s)
        except OSError as problem:
            raise NameUnresolved(self._endpoint, str(problem)) from None


def _name_in(endpoint: str) -> str | None:
    """Return the endpoint's host if it needs a name server."""
    host = None
    with suppress(ValueError):  # The first call reports an invalid URL.
        host = URL(endpoint, encoded=True).raw_host if endpoint.startswith("https://") else None
    try:
        ip_address(host or "")
    except ValueError:
        return host
    return None


class LocalPort(NamedTuple):
    """Where the node listens if it runs on this machine, and how long a connection to that port may take."""

    url: URL
    wait_s: float


class _OtherNode(Exception):  # noqa: N818 - says what was found
    """The connection leads to someone else, whom the argument names."""


class NodeConnector(aiohttp.TCPConnector):
    """Connects only to the expected node, even if another listens at its address. Without `node_id`, any node.

    Every node has a certificate from the cluster's CA, so without this check, one stolen certificate could impersonate
    all nodes. Once revoked, it cannot even impersonate its own node.
    """

    def __init__(
        self,
        endpoint: str,
        node_id: str,
        tls: ssl.SSLContext,
        revoked: Mapping[str, float],
        resolver: NodeResolver,
        local: LocalPort | None = None,
    ) -> None:
        super().__init__(ssl=tls, limit=0, resolver=resolver, use_dns_cache=False)
        self._endpoint = endpoint
        self._node_id = node_id
        self._revoked = revoked
        self._local = local

    async def connect(self, req: aiohttp.ClientRequest, *args: Any, **more: Any) -> Connection:
        """Return a connection, before anything is sent on it."""
        if self._local is not None:
            at_local = copy.copy(req)
            at_local.url = self._local.url
            with suppress(aiohttp.ClientError, OSError, _OtherNode):  # including TimeoutError
                async with asyncio.timeout(self._local.wait_s):
                    return self._verified(await super().connect(at_local, *args, **more))
        try:
            connection = self._verified(await super().connect(req, *args, **more))
        except _OtherNode as other:
            problem = f"{other} answers there instead of {self._node_id} (check its address)"
            raise Unreachable(self._endpoint, problem) from None
        self._local = None  # The endpoint works, so further calls need not wait for the local port.
        return connection

    def _verified(self, connection: Connection) -> Connection:
        """Return the connection if it leads to the expected node. Otherwise close it, and raise."""
        from raftstore.transport import (
            revocations,
            tls,  # Already imported by whoever created the TLS context.
        )

        transport = connection.transport
        shown = None if transport is None else transport.get_extra_info("ssl_object")
        found = tls.peer_node_id(shown)
        who = "no node" if found is None else found.name
        problem: Exception
        if self._node_id not in ("", who):
            problem = _OtherNode(who)
        elif tls.is_revoked(shown, who, self._revoked):
            renewal = shell_command("raftstore cert renew", who)
            why = revocations.why_revoked(who, tls.start_of(shown), self._revoked[who], renewal)
            problem = Unreachable(self._endpoint, f"the certificate of {who} is revoked: {why}")
        else:
            return connection
        if transport is not None:
            transport.abort()  # `close` alone would wait for the other side.
        connection.close()
        raise problem
