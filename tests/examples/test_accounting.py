"""The recipe that records each start and stop of a session once."""

import asyncio
import shutil
import sqlite3
from contextlib import closing

import pytest

from examples.recipes.accounting import SCHEMA, catch_up, start_cursor
from raftstore import Reason, Rejected, SessionState
from raftstore.client import NoAnswer, Unreachable
from raftstore.testing.processes import LocalProcesses
from tests.integration.real_waiting import WAIT_S, created, until
from tests.support import prepared


@pytest.fixture
def database():
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.executescript(SCHEMA)
        yield connection


def records(database):
    return database.execute("SELECT kind, session FROM records ORDER BY number").fetchall()


class Trail:
    """A node's events. Each is the start of a session that is named after its number, a gap, or an error."""

    def __init__(self, *items):
        self.items = items

    async def cluster_id(self):
        return "c1" * 16

    async def events(self, after, *, follow, cluster_id):
        for item in self.items:
            if isinstance(item, Exception):
                raise item
            if isinstance(item, range) and item[-1] > after:
                yield {"event": "AuditGap", "number": item[-1], "from": item[0], "to": item[-1]}
            elif isinstance(item, int) and item > after:
                yield {"event": "Revived", "number": item, "session_id": str(item), "wall_ms": 0, "reason": None}


DOWN = Unreachable("vpn-2", "Connection refused")
BROKEN = NoAnswer("vpn-1", "the connection broke", may_have_happened=False)
TRAILS = {
    "another node has the gap": ([Trail(1, range(2, 4), 4), Trail(1, 2, 3)], "1 2 3 4"),
    "the gaps differ": ([Trail(1, range(2, 3), 3, 4), Trail(1, 2, range(3, 5))], "1 2 3 4"),
    "no node has the gap": ([Trail(1, range(2, 5)), Trail(1, range(2, 4), 4)], "1 gap 4"),
    "a node that is down may have it": ([Trail(1, range(2, 4), 4), Trail(DOWN)], "1"),
    "a node that lags may get it": ([Trail(1, range(2, 4), 4), Trail(1)], "1"),
    "a stream breaks": ([Trail(1, 2, BROKEN), Trail(1, 2, 3)], "1 2 3"),
}


@pytest.mark.parametrize(("nodes", "expected"), TRAILS.values(), ids=TRAILS)
async def test_an_event_is_skipped_only_if_no_node_has_it(database, nodes, expected):
    await start_cursor(database, nodes[0])
    for _ in range(3):
        await catch_up(database, nodes)
    assert [session or kind for kind, session in records(database)] == expected.split()


async def live_twice(client, session_id):
    """Make a session that is terminated, revived and left to expire. Returns the records that this must cause."""
    session = await created(client, session_id)
    ended = await client.terminate(session_id, expected_version=session.state_version)
    await created(client, session_id, expected_version=ended.state_version, ttl_ms=1)

    async def has_expired():
        return (await client.get(session_id)).state is SessionState.TERMINATED

    await until(has_expired)
    return [(kind, session_id) for kind in ("start", "stop", "start", "stop")]


@pytest.mark.real_clock
async def test_each_record_is_there_once_after_all_nodes_were_killed(database):
    async with LocalProcesses(3) as cluster:
        nodes = list(cluster.clients.values())
        await start_cursor(database, nodes[0])
        expected = await live_twice(nodes[0], "read-before")
        await catch_up(database, nodes)
        expected += await live_twice(nodes[1], "unread-before")
        cluster.kill(*cluster.node_ids)
        await catch_up(database, nodes)
        cluster.start(*cluster.node_ids)
        await cluster.wait_ready(*cluster.node_ids)
        expected += await live_twice(nodes[2], "after")

        async def has_the_last():
            await catch_up(database, nodes)
            return records(database).count(expected[-1]) >= 2

        await until(has_the_last)
        assert records(database) == expected


@pytest.mark.real_clock
async def test_a_restore_stops_the_recording(database):
    async with LocalProcesses(1) as cluster:
        node = cluster.clients["vpn-1"]

        async def snapshot(verb, *options):
            words = ["snapshot", verb, str(cluster.directory / "backup.snap"), "--node", "vpn-1", *options]
            ended = await asyncio.to_thread(prepared.run, [*words, "--config", cluster.config.source], WAIT_S)
            assert ended.returncode == 0, ended.stderr

        await start_cursor(database, node)
        await snapshot("save")
        expected = await live_twice(node, "before")
        await catch_up(database, [node])
        cluster.kill("vpn-1")
        shutil.rmtree(cluster.config.node("vpn-1").data_dir)
        await snapshot("restore", "--keep-sessions")
        cluster.start("vpn-1")
        await cluster.wait_ready("vpn-1")
        with pytest.raises(Rejected, match="if the cluster was restored") as refused:
            await catch_up(database, [node])
        assert (refused.value.reason, records(database)) == (Reason.CLUSTER_MISMATCH, expected)

        await start_cursor(database, node, (await node.status())["event_seq"])
        await created(node, "after")
        await catch_up(database, [node])
        assert set(records(database)) == {*expected, ("start", "after")}
