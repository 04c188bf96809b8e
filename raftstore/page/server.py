"""Serves the page to a local browser. Anyone who has the URL with its token can use it.

A change needs more: a POST of JSON whose `Origin` is the page itself. A browser sets that header, and lets no other
site forge it, so even a site that has learned the token changes nothing.
"""

import hmac
import logging
import secrets
from collections.abc import Awaitable, Callable
from typing import Any

from aiohttp import web
from aiohttp.http import HttpProcessingError
from aiohttp.log import server_logger

from raftstore.errors import RaftstoreError
from raftstore.excerpts import abridged
from raftstore.page import page as page_text
from raftstore.page.changes import Changes, Order, Result
from raftstore.page.clients import Selection
from raftstore.page.watch import ClusterWatch

HOSTS = ("127.0.0.1", "localhost")
HEADERS = {
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
POLICY = (
    "default-src 'none'; script-src 'nonce-{0}'; style-src 'nonce-{0}'; connect-src 'self'; img-src data:; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
BODY_BYTES_MAX = 16 * 1024  # of a request

WRONG_URL = "This URL is incomplete or outdated. Use the one that `raftstore page` prints."
NO_PROXY = (
    "The page has no login, so it does not work behind a proxy or under another host name. "
    "Forward its port with SSH, as in `ssh -L 8088:127.0.0.1:8088 HOST`, and open the URL that `raftstore page` prints."
)

# These are the caller's fault: a request that is not valid HTTP, a body that cannot be decoded, or a lost connection.
_BAD_REQUESTS = (HttpProcessingError, web.RequestPayloadError, ConnectionError)


class _ServerLog(logging.Logger):
    """A logger for aiohttp that keeps the tracebacks of bad requests off the operator's terminal."""

    def __init__(self) -> None:
        super().__init__(server_logger.name)
        self.parent = server_logger

    def exception(self, msg: object, *args: object, exc_info: Any = True, **more: Any) -> None:
        if not isinstance(exc_info, _BAD_REQUESTS):
            super().exception(msg, *args, exc_info=exc_info, **more)


def application(watch: ClusterWatch, token: str, changes: Changes | None = None) -> web.Application:
    """The page and its JSON endpoints. Every path starts with the token. Without `changes`, it is read-only."""

    @web.middleware
    async def guard(
        request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        if request.host.partition(":")[0].lower() not in HOSTS:  # Another site could point its name at this machine.
            return web.Response(status=404, text=f"{NO_PROXY}\n")
        given = f"{request.path}/".split("/")[1].encode(errors="replace")
        if not hmac.compare_digest(given, token.encode()):
            return web.Response(status=404, text=f"{WRONG_URL}\n")
        try:
            response = await handler(request)
        except web.HTTPNotFound:
            response = web.Response(status=404, text=f"{WRONG_URL}\n")
        except RaftstoreError as problem:  # for example a node of another release
            response = web.json_response({"problem": str(problem)})
        response.headers.update(HEADERS)
        return response

    async def add_slash(_request: web.Request) -> web.Response:
        return web.Response(status=307, headers={"Location": f"/{token}/"})

    async def show(_request: web.Request) -> web.Response:
        nonce = secrets.token_urlsafe(16)
        headers = {"Content-Security-Policy": POLICY.format(nonce)}
        return web.Response(text=page_text(nonce), content_type="text/html", headers=headers)

    async def state(request: web.Request) -> web.Response:
        found = await watch.state(Selection.read(request.query))
        return web.json_response(found | {"can_manage": changes is not None})

    async def clients(request: web.Request) -> web.Response:
        return web.json_response({"clients": watch.clients(Selection.read(request.query))})

    async def leases(request: web.Request) -> web.Response:
        return web.json_response({"valid_ms": await watch.lease_check.valid_ms(request.query.getall("node", []))})

    async def session(request: web.Request) -> web.Response:
        return web.json_response(await watch.session(request.query.get("id", "")))

    async def change(request: web.Request) -> web.Response:
        if changes is None:
            return _refusal(403, "This page is read-only. Start `raftstore page` with --manage.")
        if not _is_from_the_page(request):
            return _refusal(403, f"Only the page itself can make changes. {NO_PROXY}")
        try:
            order = Order.read(await request.json())
        except web.HTTPRequestEntityTooLarge:
            return _refusal(413, f"A change can have at most {BODY_BYTES_MAX} bytes.")
        except _BAD_REQUESTS:
            return _refusal(400, "The body of this request is incomplete, or cannot be decoded.")
        except (ValueError, LookupError, RecursionError) as problem:  # The second is for an unknown charset.
            return _refusal(400, f"This request is invalid: {problem}.")
        result = await changes.carry_out(order)
        watch.invalidate()
        return web.json_response(result._asdict())

    async def close(_app: web.Application) -> None:
        await watch.close()

    app = web.Application(middlewares=[guard], client_max_size=BODY_BYTES_MAX, handler_args={"logger": _ServerLog()})
    app.on_cleanup.append(close)
    app.add_routes(
        [
            web.get("/{token}", add_slash),
            web.get("/{token}/", show),
            web.get("/{token}/state", state),
            web.get("/{token}/clients", clients),
            web.get("/{token}/leases", leases),
            web.get("/{token}/session", session),
            web.post("/{token}/change", change),
        ]
    )
    return app


def _is_from_the_page(request: web.Request) -> bool:
    """Return whether a request comes from the page's own script.

    The origin is compared with the `Host` header, because SSH may forward from another port.
    """
    return request.headers.get("Origin") == f"http://{request.host}" and request.content_type == "application/json"


def _refusal(status: int, message: str) -> web.Response:
    return web.json_response(Result("failed", abridged(message))._asdict(), status=status)
