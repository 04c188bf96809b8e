"""Nodes that start together miss each other at first. Only a lasting failure is worth a warning."""

import asyncio
import logging
import socket
from contextlib import suppress

import pytest

from raftstore.system.clock import SystemClock
from raftstore.testing.waiting import until
from raftstore.transport.counters import LinkEvent
from raftstore.transport.dialer import QUIET_BACKOFFS
from raftstore.transport.interfaces import Endpoint
from tests.support.links import NOWHERE, QUICK, make, running


@pytest.mark.parametrize(
    ("event", "warning"),
    [(LinkEvent.HANDSHAKE_ABORTED, "ended before the first message"), (LinkEvent.DIAL_FAILED, "cannot reach")],
)
async def test_a_failure_is_a_warning_only_if_it_lasts(caplog, monkeypatch, event, warning):
    now_ns = 0
    monkeypatch.setattr(SystemClock, "now_ns", lambda self: now_ns)

    def hang_up(server):
        with suppress(BlockingIOError), server.accept()[0] as accepted:
            accepted.shutdown(socket.SHUT_WR)

    async def main(server):
        nonlocal now_ns
        a = make(None, "a", ("a", "b"))
        asyncio.get_running_loop().add_reader(server, hang_up, server)
        async with running(a):
            a.locate("b", NOWHERE if event is LinkEvent.DIAL_FAILED else Endpoint(*server.getsockname()))
            await until(lambda: a.links.counters[event] >= 8)
            assert [record.message for record in caplog.records if record.levelno >= logging.WARNING] == []
            now_ns += QUIET_BACKOFFS * QUICK.backoff_max_ms * 1_000_000
            await until(lambda: warning in caplog.text)

    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        await main(server)
