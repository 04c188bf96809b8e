"""The table that all nodes share, as a program that embeds a node uses it."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from raftstore.core.proposals import Proposals, Request, Ticket
from raftstore.errors import InvalidArgument, Rejected
from raftstore.host.dispatch import Dispatcher
from raftstore.local import LocalNode, local_cluster
from raftstore.ownership import nodes
from raftstore.protocol import ops
from raftstore.testing.waiting import until
from raftstore.types import Reason, Table
from tests.node.one_node import blocking_node, config_in


async def test_all_nodes_know_the_table() -> None:
    """A caller that passes an old version is refused, and by then has a table that is new enough to decide again."""
    async with local_cluster() as nodes:
        one, two, _ = nodes.values()
        assert one.table() == Table()
        assert await one.change_table(0, {"alice": b"10.0.0.2", "bob": b"10.0.0.3"}) == 1
        assert await two.read_table() == Table(1, {"alice": b"10.0.0.2", "bob": b"10.0.0.3"})
        assert await one.change_table(1, {"alice": None}) == 2
        with pytest.raises(Rejected, match="someone else has changed the table") as refused:
            await two.change_table(1, {"carol": b"10.0.0.4"})
        assert refused.value.reason is Reason.VERSION_MISMATCH and two.table().version == 2
        assert await two.change_table(2, {"carol": b"10.0.0.2"}) == 3


def test_a_full_table_says_what_to_do(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Threads have the same methods."""
    monkeypatch.setattr(nodes, "TABLE_ENTRIES_MAX", 1)
    with blocking_node(config_in(tmp_path)) as node:
        with pytest.raises(Rejected, match="remove some unused ones"):
            node.change_table(0, {"a": b"", "b": b""})
        with pytest.raises(InvalidArgument, match="at most 1024 bytes"):
            node.change_table(0, {"a": b"x" * 1_025})
        assert node.read_table() == node.table() == Table()


async def test_a_gateway_gets_the_table_at_startup_and_after_each_change(tmp_path: Path) -> None:
    """At the next start it gets no old tables, although the node replays all old entries."""
    notifications: list[Table] = []
    for version in (0, 2):
        notifications.clear()
        node = LocalNode(config_in(tmp_path), "vpn-1", insecure=True)
        node.on_table_changed(notifications.append)
        async with node:
            await until(lambda: len(notifications) == 1)
            for number in (1, 2):
                assert await node.change_table(notifications[-1].version, {"n": bytes([number])}) == version + number
                await until(lambda number=number: len(notifications) == 1 + number)  # type: ignore[misc]
        assert [table.version for table in notifications] == [version, version + 1, version + 2]
        assert notifications[-1].entries == {"n": b"\x02"}


async def test_a_slow_program_gets_the_newest_table() -> None:
    """So no older tables have to wait for it in memory."""
    notifications: list[Table] = []
    dispatcher = Dispatcher()
    dispatcher.loop = asyncio.get_running_loop()
    dispatcher.on_table_changed += [lambda _: 1 / 0, notifications.append]
    for version in (1, 2, 3, 3):
        dispatcher.table_changed(Table(version))
    await until(lambda: len(notifications) == 3)
    dispatcher.table_changed(Table(4))
    await until(lambda: len(notifications) == 4)
    assert [table.version for table in notifications] == [3, 3, 3, 4]


def test_sticky_nodes_share_no_table(tmp_path: Path) -> None:
    """Each has a log of its own, so the others would never learn of a change."""
    config = replace(config_in(tmp_path), strategy="sticky")
    with blocking_node(config) as node, pytest.raises(InvalidArgument, match="share no"):
        node.change_table(0, {"a": b""})


MANY = {f"client-{number}": b"x" * 100 for number in range(200)}


async def test_every_node_accepts_a_large_change_if_entries_have_room_for_it() -> None:
    async with local_cluster(3) as nodes:
        for version, node in enumerate(nodes.values()):
            assert await node.change_table(version, MANY) == version + 1
        assert await node.read_table() == Table(3, MANY)
    async with local_cluster(1, limits={"entry_bytes_max": 65_536}) as nodes:
        with pytest.raises(InvalidArgument, match="1 to 32 names"):
            await nodes["vpn-1"].change_table(0, MANY)


def test_a_large_change_is_not_sent_when_entries_have_become_too_small_for_it() -> None:
    """An entry beyond the limit would stop the leader. The operations after it continue."""
    proposals = Proposals(pending_ops_max=10)
    large = Ticket(Request(ops.change_table_in_bulk, (0, list(MANY.items()))))
    small = Ticket(Request(ops.drain))
    for ticket in (large, small):
        proposals.submit(ticket, deadline_ms=1, timeout_ns=1, begun_ns=0)
    assert proposals.take(ops_max=10, bytes_max=4_096) == [small.op]
    answer = dict(proposals.timed_out(now_ns=1, clock_ms=0))[large]
    assert (answer.decided, answer.reason) == (True, Reason.NO_QUORUM)
