"""A new node ends the sessions of a released one. The reverse works from 0.9.0 on, and earlier nodes say so."""

import asyncio
import contextlib
import itertools

import pytest

from raftstore import Binding, Reason, Unavailable, WorkerHost
from raftstore.client import Client
from tests.released.cluster import Cluster
from tests.released.releases import WITH_WORKERS
from tests.released.trees import PRESENT

BEFORE_0_9_0 = WITH_WORKERS[:5]
SINCE_0_9_0 = WITH_WORKERS[5:]
WIFI = Binding("t1", "udp", "198.51.100.7:51820")


async def release_slowly(handle):
    await asyncio.sleep(0.2)
    if handle.session_id == "vetoed":
        raise OSError("the device is busy")


async def end_both_ways(directory):
    old_socket, new_socket = (f"{directory}/run/{node_id}.sock" for node_id in ("vpn-1", "vpn-2"))
    async with (
        WorkerHost(old_socket, on_release=release_slowly) as released,
        WorkerHost(new_socket) as new,
        Client(f"unix:{old_socket}") as old_client,
        Client(f"unix:{new_socket}") as new_client,
    ):
        handle = await released.login("alice", binding=WIFI)
        for caller in (released, old_client):
            with pytest.raises(Unavailable, match=r"older than 0\.9\.0"):
                await caller.end("alice")
        assert handle.is_live
        assert await new.end("alice", reason="UNPAID") is True
        assert not handle.is_live

        await released.login("vetoed", binding=WIFI)
        with pytest.raises(Unavailable) as refusal:
            await new.end("vetoed")
        assert refusal.value.reason is Reason.NOT_RELEASED
        assert await new_client.end("vetoed", force=True) is True


async def end_at_the_other_node(directory):
    async with (
        WorkerHost(f"{directory}/run/vpn-1.sock", on_release=release_slowly) as released,
        WorkerHost(f"{directory}/run/vpn-2.sock", on_release=release_slowly) as new,
    ):
        for number, (owner, caller) in enumerate(itertools.permutations([released, new])):
            handle = await owner.login(f"user-{number}", binding=WIFI)
            assert await caller.end(handle.session_id, reason="UNPAID") is True
            assert not handle.is_live


@contextlib.contextmanager
def one_new_node_among(released):
    with Cluster(released) as cluster:
        cluster.begin(released)
        cluster.stop("vpn-2")
        cluster.start(PRESENT, "vpn-2")
        cluster.wait_ready(*cluster.ids)
        yield cluster


@pytest.mark.parametrize("release", BEFORE_0_9_0)
def test_only_the_new_node_ends_sessions(release, tree_of):
    with one_new_node_among(tree_of(release)) as cluster:
        asyncio.run(end_both_ways(cluster.directory))


@pytest.mark.parametrize("release", SINCE_0_9_0)
def test_each_node_ends_the_sessions_of_the_other(release, tree_of):
    with one_new_node_among(tree_of(release)) as cluster:
        asyncio.run(end_at_the_other_node(cluster.directory))
