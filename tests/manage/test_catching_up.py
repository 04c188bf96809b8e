"""`replace_member` waits for the new node for as long as that node makes progress."""

import time

import pytest

from raftstore import manage
from raftstore.manage.members import catching_up
from tests.support.fake_cluster import FakeCluster
from tests.support.fake_node import FakeNode, first_map

SILENCE_S = 6.0
DONE_AFTER_S = 4 * SILENCE_S


@pytest.fixture
def replace(tmp_path, monkeypatch):
    """Return a function that replaces a node. Its argument says what the leader reports after so many seconds."""
    monkeypatch.setattr(catching_up, "SILENCE_MAX_S", SILENCE_S)
    monkeypatch.setattr(catching_up, "ASK_LEADER_EVERY_S", 2.0)
    monkeypatch.setattr(catching_up, "POLL_S", 2.0)
    fake = FakeCluster(tmp_path)
    fake.maps.append(first_map())
    fake.start()
    usual_peers = FakeNode._peers

    async def replace(reported):
        begun_s = time.monotonic()

        def peers(node):
            seconds = int(time.monotonic() - begun_s)
            now = fake.maps[-1]
            if seconds > DONE_AFTER_S and not now.member("vpn-4").store_id:
                fake.maps.append(now.with_member(now.member("vpn-4")._replace(store_id=4)))
            return [row | reported(seconds) if row["node"] == "vpn-4" else row for row in usual_peers(node)]

        monkeypatch.setattr(FakeNode, "_peers", peers)
        return await manage.replace_member(manage.Cluster(fake.path), "vpn-3", "vpn-4", "127.0.0.1:7404")

    yield replace
    fake.close()


def receiving(seconds):
    return {"match_index": 0, "lag": 1_000 + seconds, "snapshot_bytes": 1_000 * seconds}


def closing_in(seconds):
    return {"match_index": 1 + 10 * seconds, "lag": 1_000 - seconds}


def receiving_then_closing_in(seconds):
    """The lag has grown during the transfer, and stays above its first value."""
    return receiving(seconds) if seconds < 12 else {"match_index": seconds, "lag": 1_012 - seconds // 3}


def stalled(seconds):
    return receiving(seconds) | {"snapshot_bytes": 1_000}


def falling_behind(seconds):
    return {"match_index": 1 + 10 * seconds, "lag": 1_000 + seconds}


@pytest.mark.parametrize("reported", [receiving, closing_in, receiving_then_closing_in])
async def test_a_node_that_makes_progress_gets_more_time(replace, reported):
    assert (await replace(reported)).cluster_map.node_ids == ("vpn-1", "vpn-2", "vpn-4")


@pytest.mark.parametrize("reported", [stalled, falling_behind])
async def test_the_wait_ends_without_progress(replace, reported):
    with pytest.raises(manage.RefusedError, match=r"vpn-4 has not caught up .* no progress for 6 s"):
        await replace(reported)


async def test_the_wait_is_bounded_despite_progress(replace, monkeypatch):
    monkeypatch.setattr(catching_up, "WAIT_MAX_S", 2 * SILENCE_S)
    with pytest.raises(manage.RefusedError, match="vpn-4 has not caught up after 12 s"):
        await replace(receiving)
