"""If the disk of a running node fails or fills up, this node stops serving and says why. The others continue."""

import asyncio
import contextlib
import resource
import shutil

import pytest

from raftstore.errors import RaftstoreError
from raftstore.testing.processes import NodeFailed
from tests.integration.real_waiting import binding, created, outcome_of, until

pytestmark = pytest.mark.real_clock

FILE_BYTES_MAX = 65_536  # A write that would make a file larger than this fails, as on a full disk.
SHORT_OF_BYTES = 1 << 40


async def test_a_node_that_cannot_write_its_log_stops_and_the_others_continue(cluster):
    """The leader exits with STORAGE_FAILED, another node leads, and no acknowledged session is lost."""
    async with cluster.connect() as nodes:
        victim = await cluster.leader()
        left = [n for n in cluster.node_ids if n != victim]
        resource.prlimit(cluster.pid(victim), resource.RLIMIT_FSIZE, (FILE_BYTES_MAX, FILE_BYTES_MAX))
        acknowledged = 0
        remote = binding("t" * 128)._replace(remote="r" * 128)

        async def one_more():
            if victim not in cluster.running():
                raise NodeFailed(f"{victim} has ended")
            return await nodes[victim].create(f"disk-{acknowledged}", binding=remote)

        with contextlib.suppress(RaftstoreError):  # The disk is full, and the node has stopped.
            while acknowledged < 10_000:
                await until(one_more, "one more session is created")
                acknowledged += 1
        assert await asyncio.to_thread(cluster.wait_exit, victim) == 1
        said = cluster.log(victim)
        assert "STORAGE_FAILED" in said and "Traceback" not in said, said
        await created(nodes[left[0]], "without-it")
        # This node has applied everything before its own session. The other one may learn of that a little later.
        kept = [s async for s in sessions(nodes[left[0]]) if s.session_id.startswith("disk-")]
        assert 0 <= len(kept) - acknowledged <= 1 and acknowledged > 10
        cluster.start(victim)  # The disk works again.
        await cluster.wait_ready(victim)
        assert (await nodes[victim].get("without-it")).owner == left[0]
        await cluster.audit_settled()


async def sessions(client):
    """All sessions that a node lists, across all pages."""
    after = None
    while page := await client.list_sessions(limit=1_000, after=after):
        for session in page:
            yield session
        after = page[-1].session_id


async def test_a_node_whose_disk_is_nearly_full_refuses_and_does_not_lead(cluster):
    """With less free space than `disk_free_min_bytes` it answers OVERLOADED, and another node leads."""
    config = cluster.write_config("short.conf", storage={"disk_free_min_bytes": SHORT_OF_BYTES})
    short = "vpn-3"
    async with cluster.connect() as nodes:
        assert await asyncio.to_thread(cluster.stop, short) == 0
        cluster.start(short, config=config)

        async def refuses():
            status = await nodes[short].status()
            return status["quorum"] and "disk space is low" in str(status["not_ready"])

        await until(refuses, "the node is short of space")
        refused, _ = await outcome_of(nodes[short].create("no-room", binding=binding()))
        assert refused == "OVERLOADED"
        await created(nodes["vpn-1"], "room-here")
        assert await cluster.leader(["vpn-1", "vpn-2"]) != short
        kinds = [e["kind"] for e in (await nodes[short].status())["security_events"]]
        assert kinds.count("DISK_SHORT") == 1
        assert await asyncio.to_thread(cluster.stop, short) == 0
        cluster.start(short)
        await cluster.wait_ready(short)


def test_a_node_restarts_on_another_directory_but_not_on_a_copy(cluster):
    """As when a volume is mounted late: the node initializes an empty directory, and then its old one is back."""
    directory = cluster.data_dir("vpn-3")
    volume, empty, copy = (directory.with_name(name) for name in ("volume", "empty", "copy"))

    def lead_to(target):
        link = directory.with_name("link")
        link.symlink_to(target)
        link.replace(directory)

    def start():
        cluster.start("vpn-3")
        asyncio.run(cluster.wait_ready("vpn-3"))

    cluster.stop("vpn-3")
    directory.rename(volume)
    empty.mkdir()
    lead_to(empty)
    start()
    lead_to(volume)
    assert cluster.wait_exit("vpn-3") == 75 and "DIRECTORY_CHANGED" in cluster.log("vpn-3")
    shutil.copytree(volume, copy)
    start()
    lead_to(copy)
    assert cluster.wait_exit("vpn-3") == 1 and "DIRECTORY_COPIED" in cluster.log("vpn-3")
    assert "Traceback" not in cluster.log("vpn-3")
