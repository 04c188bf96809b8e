"""Carries the requests of a `Client` to its node over HTTP, within the limits on time, size and concurrency.

It sends each request once. If that fails, the error says whether the request may have reached the node.
"""

import asyncio
import json
import math
import re
import ssl
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, nullcontext

import aiohttp
from yarl import URL

from raftstore.client.reading import (
    CertificateEnded,
    CheckedAnswer,
    Forbidden,
    NoAnswer,
    RequestFailed,
    Unreachable,
    raise_outcome,
)
from raftstore.client.streams import STREAM_SILENCE_S, Stream
from raftstore.client.tcp_connector import LOCAL_SHARE, LocalPort, NodeConnector, NodeResolver
from raftstore.client.unix_connector import unix_connector
from raftstore.client.writing import check_field, payload_of, query_parameter
from raftstore.errors import InvalidArgument, RaftstoreError
from raftstore.protocol.ops import Number
from raftstore.protocol.plain import plain

CONNECT_TIMEOUT_S = 3.0
CALLS_AT_ONCE_MAX = 256  # each uses its own connection; further calls queue
ANSWER_BYTES_MAX = 4 << 20  # the rest is not read; the longest page of sessions is about 2 MiB
ANSWER_MARGIN_S = 1.0  # at its deadline the node returns "unknown" with an op id, so wait a little longer
REFUSAL_WAIT_S = 1.0  # how long a node that has broken a connection has to say that it refuses the certificate

_TIMEOUT_MS = Number("timeout_ms", 1)  # Only the node knows its limit.

Query = Mapping[str, str | int | None]  # None omits the parameter.


class HttpTransport:
    """The connections to one node. `Client` explains the arguments."""

    def __init__(
        self,
        endpoint: str,
        tls: ssl.SSLContext | None,
        timeout_s: float,
        *,
        node_id: str,
        revoked: Mapping[str, float],
        local_endpoint: str | None,
    ) -> None:
        self._endpoint = endpoint
        self._node_id = node_id
        self.who = f"{node_id} at {endpoint}" if node_id else endpoint  # the node, as messages name it
        self._tls = tls
        self._revoked = revoked
        self._timeout_s = timeout_s
        if not re.match(r"unix:." if tls is None else "https://", endpoint):
            raise InvalidArgument("endpoint", "must be unix:PATH, or https://HOST:PORT with a TLS context")
        if local_endpoint is not None and not (tls and node_id and local_endpoint.startswith("https://")):
            raise InvalidArgument("local_endpoint", "must be https://HOST:PORT, and needs a TLS context and node_id")
        self._local = None if local_endpoint is None else LocalPort(URL(local_endpoint), timeout_s * LOCAL_SHARE)
        self._base = "http://raftstore" if endpoint.startswith("unix:") else endpoint.rstrip("/")
        self._http: aiohttp.ClientSession | None = None
        self._resolver = NodeResolver(endpoint, timeout_s)
        self._turns = asyncio.Semaphore(CALLS_AT_ONCE_MAX)
        self._asking = asyncio.Lock()  # whether the node refuses our certificate
        self._asked_s = -math.inf  # when the last such question ended
        self._last_refusal: str | None = None

    async def close(self) -> None:
        """Close the connections. The next request opens new ones."""
        if self._http is not None:
            await self._http.close()
            self._http = None

    @asynccontextmanager
    async def stream(self, path: str, query: Query, silence_s: float = STREAM_SILENCE_S) -> AsyncIterator[Stream]:
        """The body of a streaming response, which has a limit on silence instead of an overall timeout."""
        silence_s = max(silence_s, self._timeout_s)
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT_S)
        await self._resolver.prepare()
        try:
            url = self._url(path, query)
            async with asyncio.timeout(silence_s):
                response = await self._session_for_http().get(url, timeout=timeout, allow_redirects=False)
            async with response:
                stream = Stream(response.content, silence_s)
                if response.status != 200:
                    body = self._checked(response.status, await stream.whole(ANSWER_BYTES_MAX))
                    raise_outcome(self._endpoint, response.status, body)
                yield stream
        except (aiohttp.ClientError, TimeoutError, OSError, ValueError) as problem:
            raise await self._failure(problem, silence_s) from None

    async def json(
        self,
        method: str,
        path: str,
        body: dict[str, object] | None = None,
        query: Query | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> CheckedAnswer:
        """Send a request, and return the body of its response. Raises the node's error unless it succeeded."""
        status, raw = await self._exchange(method, path, body, query, headers)
        return self.successful(status, self._checked(status, raw))

    async def sessions(
        self,
        method: str,
        path: str,
        body: dict[str, object] | None = None,
        query: Query | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> CheckedAnswer:
        """Like `json`, for a response with sessions. They stay plain dicts, because `session_from` validates them."""
        status, raw = await self._exchange(method, path, body, query, headers)
        return self.successful(status, self._checked(status, raw, is_deep=status != 200))

    async def call(
        self, method: str, path: str, body: dict[str, object] | None = None, query: Query | None = None
    ) -> tuple[int, CheckedAnswer]:
        """Send a request, and return the status and the body of its response, whatever the status is."""
        status, raw = await self._exchange(method, path, body, query)
        return status, self._checked(status, raw)

    def successful(self, status: int, body: CheckedAnswer) -> CheckedAnswer:
        """Return the body of a response, or raise the error that it reports."""
        if status != 200:
            raise_outcome(self._endpoint, status, body)
        return body

    async def _exchange(
        self,
        method: str,
        path: str,
        body: dict[str, object] | None = None,
        query: Query | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> tuple[int, bytes]:
        total_s = self._timeout_s
        timeout_ms = plain((body or query or {}).get("timeout_ms"))
        if isinstance(timeout_ms, int):
            check_field(_TIMEOUT_MS, timeout_ms)
            total_s = max(total_s, timeout_ms / 1000 + ANSWER_MARGIN_S)
        url = self._url(path, query)
        payload = None if body is None else payload_of(body)
        await self._resolver.prepare()
        until_s = time.monotonic() + total_s
        left_s = await self._take_turn(total_s)
        try:
            timeout = aiohttp.ClientTimeout(total=left_s, sock_connect=min(CONNECT_TIMEOUT_S, left_s))
            async with self._session_for_http().request(
                method, url, data=payload, headers=headers, timeout=timeout, allow_redirects=False
            ) as response:
                return response.status, await _start_of(response.content)
        except (aiohttp.ClientError, TimeoutError, OSError) as problem:
            left_s = until_s - time.monotonic()
            raise await self._failure(problem, left_s, changes=method == "POST") from None
        finally:
            self._turns.release()

    def _checked(self, status: int, raw: bytes, *, is_deep: bool = True) -> CheckedAnswer:
        try:
            return _checked_object(raw, self.who, is_deep)
        except ValueError, RecursionError:
            raise RequestFailed(self._endpoint, status, "the response is not a JSON object") from None

    async def _take_turn(self, total_s: float) -> float:
        """Wait until fewer than CALLS_AT_ONCE_MAX calls are in progress. Returns the seconds left for this call.

        Raises Unreachable if no time is left. aiohttp's connector could limit the connections too, but it is not fair:
        a caller that calls again immediately would starve the others.
        """
        loop = asyncio.get_running_loop()
        until = loop.time() + total_s
        try:
            async with asyncio.timeout(total_s) if self._turns.locked() else nullcontext():
                await self._turns.acquire()
        except TimeoutError:
            detail = f"{CALLS_AT_ONCE_MAX} other calls were in progress for {total_s:g} s (CALLS_AT_ONCE_MAX)"
            raise Unreachable(self._endpoint, detail) from None
        return max(until - loop.time(), 0.001)

    def _session_for_http(self) -> aiohttp.ClientSession:
        if self._http is None:
            connector: aiohttp.BaseConnector
            if self._tls is None:
                connector = unix_connector(self._endpoint[5:])
            else:
                connector = NodeConnector(
                    self._endpoint, self._node_id, self._tls, self._revoked, self._resolver, self._local
                )
            self._http = aiohttp.ClientSession(
                connector=connector,
                auto_decompress=False,
                cookie_jar=aiohttp.DummyCookieJar(),
                skip_auto_headers=("Accept", "Accept-Encoding", "User-Agent"),  # A node reads none of them.
            )
        return self._http

    def _url(self, path: str, query: Query | None = None) -> URL:
        url = URL(self._base + path, encoded=True)  # yarl must not touch "/" and ".." in ids, which are already quoted
        given = {key: query_parameter(key, value) for key, value in (query or {}).items() if value is not None}
        return url.with_query(given) if given else url

    async def _failure(self, problem: Exception, left_s: float, *, changes: bool = False) -> Exception:
        """Return our error for a failed request. A node hangs up without a word on a certificate that is revoked."""
        failure = self._problem(problem, changes=changes)
        has_hung_up = isinstance(failure, NoAnswer) and not isinstance(problem, TimeoutError)
        if self._tls is None or not has_hung_up or (refusal := await self._refusal(left_s)) is None:
            return failure
        if changes:
            why = refusal.removeprefix(f"{self._endpoint}: ")
            return NoAnswer(self._endpoint, f"the connection broke, because {why}", may_have_happened=True)
        return Forbidden(refusal)

    async def _refusal(self, left_s: float) -> str | None:
        """Return why the node refuses our certificate, if it says so in time.

        Calls that break together share one question, because the node may be overloaded.
        """
        broken_s = time.monotonic()
        try:
            async with asyncio.timeout(min(left_s, REFUSAL_WAIT_S)), self._asking:
                if self._asked_s < broken_s:
                    self._last_refusal = await self._ask_for_refusal()
                    self._asked_s = time.monotonic()
                return self._last_refusal
        except TimeoutError:
            return None

    async def _ask_for_refusal(self) -> str | None:
        """Ask for what every role may have, and return the node's refusal, if that is its answer."""
        if self._http is None or self._http.closed:  # `close` has broken the connection.
            return None
        try:
            async with self._http.get(self._url("/livez"), allow_redirects=False) as response:
                raw = await Stream(response.content, REFUSAL_WAIT_S).whole(ANSWER_BYTES_MAX)
            self.successful(response.status, self._checked(response.status, raw))
        except Forbidden as refusal:
            return str(refusal)
        except aiohttp.ClientError, OSError, RaftstoreError:
            return None
        return None

    def _problem(self, problem: Exception, *, changes: bool = False) -> Exception:
        """Map a connection error to our own, according to whether the request may have reached the node."""
        match problem:
            case InvalidArgument():
                return problem
            case aiohttp.ClientConnectorCertificateError(
                certificate_error=ssl.SSLCertVerificationError(verify_code=10)  # X509_V_ERR_CERT_HAS_EXPIRED
            ):
                return CertificateEnded(self._endpoint, "its certificate has expired")
            case aiohttp.ClientConnectorCertificateError() | aiohttp.ClientSSLError():
                return Unreachable(self._endpoint, f"the TLS handshake failed: {problem}")
            case aiohttp.ClientConnectorError():
                from raftstore.transport.sockets import in_words  # imported only on failure

                return Unreachable(self._endpoint, in_words(problem.os_error))
            case aiohttp.ConnectionTimeoutError():
                return Unreachable(self._endpoint, f"could not connect within {CONNECT_TIMEOUT_S:g} s")
            case TimeoutError():
                return NoAnswer(self._endpoint, "no answer in time", may_have_happened=changes)
            case ValueError():
                return RequestFailed(self._endpoint, 200, "a line of the response is not a JSON object")
            case _:
                detail = f"the connection broke: {str(problem) or type(problem).__name__}"
                if self._tls is not None:  # With TLS 1.3 the node checks a certificate after the client has connected.
                    detail += " (if the node rejected your certificate, its log has the reason)"
                return NoAnswer(self._endpoint, detail, may_have_happened=changes)


async def _start_of(body: aiohttp.StreamReader) -> bytes:
    """Read a body, but no more than ANSWER_BYTES_MAX."""
    pieces = []
    left = ANSWER_BYTES_MAX
    while left and not body.at_eof():
        pieces.append(await body.read(left))
        left -= len(pieces[-1])
    return b"".join(pieces)


def _checked_object(raw: bytes, who: str, is_deep: bool) -> CheckedAnswer:
    if is_deep:
        value = json.loads(raw, object_hook=lambda fields: CheckedAnswer(fields, who))
    else:
        import orjson  # Commands that handle no session start faster without it.

        value = orjson.loads(raw)
    if not isinstance(value, dict):
        raise ValueError("not an object")
    return CheckedAnswer(value, who)
