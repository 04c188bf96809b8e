"""Where either end of a streamed answer waits for the other."""

import asyncio
import time
from contextlib import asynccontextmanager
from functools import partial

import pytest

from raftstore.client import Client, NoAnswer
from raftstore.node.http import audit_stream, cluster
from raftstore.testing.files import write_config
from raftstore.testing.waiting import until
from tests.support.serving import serving
from tests.waits.outages import Link, run

LARGE = bytes(1 << 18)  # A few of these fill all buffers.


@asynccontextmanager
async def linked(directory):
    """Yield a node with one event, the link to it, and a client at the other end."""
    async with serving(directory) as served, Link(served.path) as link, Client(link.endpoint) as client:
        served.node.add_event()
        yield served.node, link, client


async def large_snapshot(**_):
    for _ in range(16):
        yield LARGE


async def a_stream_ends_on_silence(open_stream, tmp_path, monkeypatch):
    async with linked(tmp_path) as (node, link, client):
        node.extra_status = {"event_seq": 2}
        stream = open_stream(client)
        assert await anext(stream)
        link.cut()
        for silent in (stream, open_stream(client)):
            with pytest.raises(NoAnswer, match="no answer in time"):
                await anext(silent)
        node.add_event()  # This ends the fake snapshot.


async def tail_says_where_to_resume(tmp_path, monkeypatch):
    path = tmp_path / "cluster.conf"
    async with linked(tmp_path) as (node, link, _):
        write_config(path, {"vpn-1": {"peer": "127.0.0.1:7401", "api": link.endpoint}})
        tail = asyncio.create_task(run(path, "audit tail --follow --after 1"))
        await until(lambda: node.readers)
        link.cut()
        assert "vpn-1 stopped answering. Resume with --after 1." in (await tail).output


async def a_quiet_trail_loses_and_repeats_nothing(tmp_path, monkeypatch):
    """The follower has the node's only slot, and some events come at the very moment when it reconnects."""
    monkeypatch.setattr(audit_stream, "READERS_MAX", 1)
    async with linked(tmp_path) as (node, link, client):
        events = client.events()
        numbers = [(await anext(events))["number"]]
        for quiet_s in (9.999, 10, 10.001, 100):
            asyncio.get_running_loop().call_later(quiet_s, node.add_event)
            numbers.append((await anext(events))["number"])
        assert numbers == [1, 2, 3, 4, 5]
        link.lose_connections()  # Now the node never frees that slot.
        with pytest.raises(NoAnswer, match="OVERLOADED"):
            await anext(events)


async def a_follower_gets_what_a_dead_connection_swallowed(tmp_path, monkeypatch):
    async with linked(tmp_path) as (node, link, client):
        events = client.events()
        await anext(events)
        link.lose_connections()
        node.add_event()
        assert (await anext(events))["number"] == 2
        await events.aclose()


async def a_slow_event_and_a_slow_caller_are_not_silence(tmp_path, monkeypatch):
    async with linked(tmp_path) as (node, link, client):
        node.add_event(detail="x" * 20_000)
        link.read_bytes = 1_000
        link.pause_s = 5
        numbers = []
        async for event in client.events(follow=False):
            numbers.append(event["number"])
            time.sleep(60)  # noqa: ASYNC251 - as when the command prints into a full pipe
        assert numbers == [1, 2]


async def a_slow_snapshot_is_complete(tmp_path, monkeypatch):
    monkeypatch.setattr(cluster, "SNAPSHOT_STALL_MAX_S", 60)
    async with linked(tmp_path) as (node, link, client):
        node.snapshot = large_snapshot
        link.pause_s = 2
        assert sum([len(piece) async for piece in client.snapshot()]) == 16 * len(LARGE)


async def a_slow_audit_file_is_complete(tmp_path, monkeypatch):
    async def serve(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s" % (len(LARGE), LARGE))
        writer.close()

    path = tmp_path / "api.sock"
    async with await asyncio.start_unix_server(serve, path), Link(path) as link, Client(link.endpoint) as client:
        link.pause_s = 5
        assert await client.audit_piece("audit-1.jsonl", 0) == LARGE
        link.cut()
        with pytest.raises(NoAnswer):
            await client.audit_piece("audit-1.jsonl", 0)


async def a_stalled_reader_learns_that_it_was_cut_off(open_stream, tmp_path, monkeypatch):
    monkeypatch.setattr(cluster, "SNAPSHOT_STALL_MAX_S", 60)
    async with serving(tmp_path) as served, Client(f"unix:{served.path}") as client:
        served.node.snapshot = large_snapshot
        for _ in range(16):
            served.node.add_event(detail="x" * len(LARGE))
        stream = open_stream(client)
        await anext(stream)
        await asyncio.sleep(70)
        assert served.server.connections == 0
        with pytest.raises(NoAnswer):
            _ = [each async for each in stream]


past_events = partial(Client.events, follow=False)

WAITS = {
    "events: a silent node": partial(a_stream_ends_on_silence, past_events),
    "events: a slow link": a_slow_event_and_a_slow_caller_are_not_silence,
    "events: a stalled reader": partial(a_stalled_reader_learns_that_it_was_cut_off, past_events),
    "followed events: a silent node": partial(a_stream_ends_on_silence, Client.events),
    "followed events: a quiet trail": a_quiet_trail_loses_and_repeats_nothing,
    "followed events: a dead connection": a_follower_gets_what_a_dead_connection_swallowed,
    "audit tail: a silent node": tail_says_where_to_resume,
    "audit files: a slow link, and then a silent node": a_slow_audit_file_is_complete,
    "snapshot: a silent node": partial(a_stream_ends_on_silence, Client.snapshot),
    "snapshot: a slow link": a_slow_snapshot_is_complete,
    "snapshot: a stalled reader": partial(a_stalled_reader_learns_that_it_was_cut_off, Client.snapshot),
}
