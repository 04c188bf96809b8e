"""A dial is cancelled when its node stops or its peer is removed. That must leave no connection behind."""

import asyncio
import socket
import ssl
from contextlib import ExitStack, suppress

import pytest

from raftstore.testing.waiting import until
from raftstore.transport import dialer
from raftstore.transport.counters import LinkEvent
from raftstore.transport.tls import server_context
from tests.support.links import make


@pytest.mark.parametrize("has_tls", [True, False], ids=["tls", "plain"])
def test_a_dial_that_is_cancelled_as_it_succeeds_ends_its_connection(run, pki, monkeypatch, has_tls):
    """The peer answers within one step of the loop, as it does if the dialing thread is preempted."""

    async def main():
        links = make(pki if has_tls else None, "a", "a").links
        await links.start()
        connection = links.new_connection("b")
        transport_ready = links.transport_ready

        def cancel_when_ready(made):
            dialing.cancel()
            return transport_ready(made)

        monkeypatch.setattr(links, "transport_ready", cancel_when_ready)
        dialing = asyncio.create_task(dialer.open_connection(links, connection, ours))
        while not dialing.done():
            await asyncio.sleep(0)
            if has_tls:
                with suppress(ssl.SSLError, ConnectionError):
                    theirs.do_handshake()
        try:
            assert dialing.cancelled()
            connection.leave(LinkEvent.CLOSED_HERE)  # as a stopping node does next
            await until(connection.ended.done, "the end of the connection")
        finally:
            await links.close()

    with ExitStack() as sockets:
        server = sockets.enter_context(socket.create_server(("127.0.0.1", 0)))
        ours = sockets.enter_context(socket.create_connection(server.getsockname()))
        theirs = sockets.enter_context(server.accept()[0])
        theirs.setblocking(False)
        if has_tls:
            context = server_context(pki.node("b"))
            theirs = sockets.enter_context(context.wrap_socket(theirs, server_side=True, do_handshake_on_connect=False))
        run(main)
