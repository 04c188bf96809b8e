"""An ASGI application whose processes are workers of one node. Each user has at most one stream in the whole cluster.

    RAFTSTORE_SOCKET=run/vpn-1.sock uvicorn web_worker:app --workers 2 --timeout-graceful-shutdown 1
    curl http://127.0.0.1:8000/alice

Without that timeout, one open stream keeps uvicorn from stopping. `GET /` is the health check for a load balancer.

It believes the name in the path. A real server authenticates its client before the login.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from raftstore import Binding, RaftstoreError, SessionHandle, WorkerHost

Message = dict[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]


async def app(scope: Message, receive: Receive, send: Send) -> None:
    """Serve the lifespan of this process, or one request."""
    if scope["type"] == "lifespan":
        await lifespan(scope, receive, send)
    elif scope["path"] == "/":
        await send({"type": "http.response.start", "status": 200 if scope["state"]["host"].is_ready else 503})
        await send({"type": "http.response.body"})
    else:
        await serve(scope, receive, send)


async def lifespan(scope: Message, receive: Receive, send: Send) -> None:
    """Create the host here and not at import, because each process needs its own."""
    await receive()
    host = scope["state"]["host"] = WorkerHost(os.environ["RAFTSTORE_SOCKET"])
    await host.start(wait_ms=None)  # The server also starts while its node is down.
    await send({"type": "lifespan.startup.complete"})
    await receive()
    await host.stop()
    await send({"type": "lifespan.shutdown.complete"})


async def serve(scope: Message, receive: Receive, send: Send) -> None:
    """Log the user in, which ends that user's previous stream, wherever it is."""
    binding = binding_of(scope)
    try:
        handle = await scope["state"]["host"].login(scope["path"].removeprefix("/"), binding=binding)
    except RaftstoreError as refusal:
        print(f"{binding.remote} is refused: {refusal}", flush=True)
        await send({"type": "http.response.start", "status": 503})
    else:
        try:
            await send({"type": "http.response.start", "status": 200})
            await stream(handle, receive, send)
        finally:
            await handle.close()
    await send({"type": "http.response.body"})


def binding_of(scope: Message) -> Binding:
    """Describe the client's connection. Behind a Unix socket it has no address."""
    if not scope.get("client"):
        return Binding("http", "unix", "local")
    address, port = scope["client"]
    return Binding(f"http-{port}", "tcp", f"[{address}]:{port}" if ":" in address else f"{address}:{port}")


async def stream(handle: SessionHandle, receive: Receive, send: Send) -> None:
    """Send a line each second, until the handle ends or the client disconnects."""
    line = f"process {os.getpid()} serves {handle.session_id}\n".encode()
    while handle.is_live:
        await send({"type": "http.response.body", "body": line, "more_body": True})
        with suppress(TimeoutError):
            async with asyncio.timeout(1):
                while (await receive())["type"] != "http.disconnect":
                    pass
                return
