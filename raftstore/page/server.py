"""Serves the page to a local browser. Anyone who has the URL with its token has read-only access."""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Awaitable, Callable

from aiohttp import web

from raftstore.errors import RaftstoreError
from raftstore.page import page as page_text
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


def application(watch: ClusterWatch, token: str) -> web.Application:
    """The page and its two JSON endpoints. Every path starts with the token."""

    @web.middleware
    async def guard(
        request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        # Another site could point its own host name at the loopback address.
        given = f"{request.path}/".split("/")[1].encode()
        if request.url.host not in HOSTS or not hmac.compare_digest(given, token.encode()):
            return web.Response(status=404, text="This URL is incomplete. Use the one that `raftstore page` prints.\n")
        try:
            response = await handler(request)
        except RaftstoreError as problem:  # for example a node of another release
            response = web.json_response({"problem": str(problem)})
        response.headers.update(HEADERS)
        return response

    async def show(_request: web.Request) -> web.Response:
        nonce = secrets.token_urlsafe(16)
        headers = {"Content-Security-Policy": POLICY.format(nonce)}
        return web.Response(text=page_text(nonce), content_type="text/html", headers=headers)

    async def state(request: web.Request) -> web.Response:
        return web.json_response(await watch.state(request.query.get("find", "")))

    async def session(request: web.Request) -> web.Response:
        return web.json_response(await watch.session(request.query.get("id", "")))

    async def close(_app: web.Application) -> None:
        await watch.close()

    app = web.Application(middlewares=[guard])
    app.on_cleanup.append(close)
    app.add_routes([web.get("/{token}/", show), web.get("/{token}/state", state), web.get("/{token}/session", session)])
    return app
