"""Real nodes whose disks fill up. They warn first, delete nothing, and return after either remedy."""

import asyncio
import json
import os
import secrets
import shutil
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest

from raftstore import Binding, RaftstoreError, Unavailable
from raftstore.audit.lines import first_of, is_compressed
from raftstore.audit.read import list_files
from raftstore.config.tables import StorageTable
from raftstore.testing.files import CONFIG_NAME
from raftstore.testing.namespace import Namespace
from raftstore.testing.processes import LocalProcesses
from raftstore.testing.waiting import until

pytestmark = [pytest.mark.real_clock, pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a file system")]

WAIT_S = 60
TRY_AGAIN = 75
RESERVE_BYTES = 256 << 10
SEGMENT_BYTES = 1 << 20
CALLERS = 100
SETTINGS = {
    "limits": {"entry_bytes_max": 1 << 18},
    "timing": {"lease_ttl_ms": 6_000, "election_timeout_min_ms": 1_500, "election_timeout_max_ms": 3_000},
}


class SmallDisks(LocalProcesses):
    """Nodes that each have a small file system at `place`/ID."""

    def __init__(self, host: Namespace, nodes: int, place: str, reserve_bytes: int, **audit: str) -> None:
        storage = {"wal_segment_bytes": SEGMENT_BYTES, "disk_free_min_bytes": reserve_bytes}
        super().__init__(nodes, audit={"file_bytes_max": 65_536, **audit}, storage=storage, **SETTINGS)
        self.host = host
        self.disks = {name: self.directory / place / name for name in self.node_ids}
        self.acknowledged: set[str] = set()
        for disk in self.disks.values():
            disk.mkdir(parents=True)
            host.run("mount", "-t", "tmpfs", "-o", "size=64m,mode=700", "tmpfs", str(disk))

    def enter(self, node_id: str) -> list[str]:
        return self.host.enter

    async def command(self, *words: str, **variables: object) -> subprocess.CompletedProcess[str]:
        env = ["env", f"RAFTSTORE_CONFIG={self.directory / CONFIG_NAME}", *(f"{k}={v}" for k, v in variables.items())]
        command = [*self.host.enter, *env, *self.program(), *words]
        return await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)

    async def log_in(self) -> None:
        """The texts are random, so that the trail cannot compress them."""
        binding = Binding(secrets.token_urlsafe(96), "udp", secrets.token_urlsafe(96))
        session = await self.clients["vpn-1"].create(secrets.token_hex(32), binding=binding)
        self.acknowledged.add(session.session_id)

    async def write_trail(self, size_bytes: int) -> None:
        """Log clients in until each node has so many bytes of compressed files."""
        while min(map(self._compressed_bytes, self.node_ids)) < size_bytes:
            await asyncio.gather(*(self.log_in() for _ in range(CALLERS)))

    def _compressed_bytes(self, node_id: str) -> int:
        directory = self.config.node(node_id).audit_dir
        return self.host.inside(lambda: sum(p.stat().st_size for p in list_files(directory) if is_compressed(p)))

    def first_events(self) -> set[int]:
        return self.host.inside(lambda: {first_of(list_files(node.audit_dir)[0]) for node in self.config.nodes})

    def leave_free(self, free_bytes: int) -> None:
        for disk in self.disks.values():
            used_bytes = self.host.inside(lambda disk=disk: shutil.disk_usage(disk).used)
            self.host.run("mount", "-o", f"remount,size={used_bytes + free_bytes}", str(disk))

    def fill(self) -> None:
        for disk in self.disks.values():
            self.host.run("sh", "-c", f"cat /dev/zero >> {disk}/filler || true")

    async def wait_for_causes(self, *causes: str) -> str:
        """Wait until `status` has exactly these causes, and return what it says."""

        async def has_them() -> str | None:
            done = await self.command("status", "-o", "json", "--timeout", "20")
            body = json.loads(done.stdout)
            print(body["causes"], *body["notes"], sep="\n")  # pytest shows it if the test fails.
            is_measured = all("audit_growth_bytes" in node.get("counters", ()) for node in body["nodes"])
            if is_measured and set(body["causes"]) == set(causes):
                assert done.returncode == (6 if causes else 0)
                return "\n".join(body["notes"])
            return None

        return await until(has_them, f"the causes {causes}", within_s=2 * WAIT_S, poll_s=1)

    async def verify_all(self) -> set[int]:
        """Check that the nodes serve, and lack no session or recent event. Returns where their trails start."""
        await self.wait_for_causes()
        await self.log_in()
        for client in self.clients.values():
            found, after = set(), None
            while page := await client.list_sessions(limit=1_000, after=after):
                found |= {session.session_id for session in page}
                after = page[-1].session_id
            assert found >= self.acknowledged
        verified = await self.command("audit", "verify", "--api", "-o", "json")
        assert verified.returncode == 0, verified.stdout + verified.stderr
        trails = json.loads(verified.stdout)["trails"]
        assert [trail["gaps"] for trail in trails] == [[]] * len(self.node_ids)
        return {trail["first"] for trail in trails}


@asynccontextmanager
async def small_disks(
    nodes: int, place: str = "data", reserve_bytes: int = RESERVE_BYTES, **audit: str
) -> AsyncIterator[SmallDisks]:
    host = Namespace()
    try:
        host.ip("link set lo up")
        async with SmallDisks(host, nodes, place, reserve_bytes, **audit) as cluster:
            yield cluster
    finally:
        host.kill()


async def assert_warns_before_it_refuses(cluster: SmallDisks, trail_bytes: int) -> None:
    await cluster.write_trail(trail_bytes)
    await cluster.wait_for_causes()  # The burst fails nothing.
    cluster.leave_free(RESERVE_BYTES + trail_bytes * 3 // 4)
    said = await cluster.wait_for_causes("audit_fills_disk")
    assert "raftstore audit archive" in said and "audit.files_max" in said
    await cluster.log_in()

    cluster.fill()
    said = await cluster.wait_for_causes("audit_fills_disk", "node_not_ready")
    assert "raftstore audit archive" in said and "audit.files_max" in said
    with pytest.raises(Unavailable, match="disk space is low"):
        await cluster.log_in()
    assert cluster.first_events() == {1}


async def write_until_the_nodes_stop(cluster: SmallDisks) -> None:
    """A node that is short of space still serves the sessions that it has, until its log needs another segment."""
    client = cluster.clients["vpn-1"]

    async def save(session_id: str) -> None:
        with suppress(RaftstoreError):
            version = (await client.get(session_id)).state_version
            while True:
                version = (await client.set_value(session_id, expected_version=version, value=bytes(512))).state_version

    await asyncio.gather(*map(save, sorted(cluster.acknowledged)[:CALLERS]))
    await until(lambda: len(cluster.running()) <= len(cluster.node_ids) // 2, "a majority has stopped", within_s=WAIT_S)
    assert {cluster.processes[name].wait(0) for name in cluster.node_ids if not cluster.is_running(name)} == {TRY_AGAIN}
    cluster.kill(*cluster.running())
    for disk in cluster.disks.values():  # A start rewrites this file, and another program may take its block meanwhile.
        cluster.host.run("truncate", "--size", "0", f"{disk}/lock")
    cluster.fill()


@pytest.mark.timeout(600)
@pytest.mark.parametrize("remedy", ["archive", "retention"])
async def test_a_cluster_that_full_disks_have_stopped_returns(remedy: str) -> None:
    async with small_disks(3) as cluster:
        # What a remedy frees must hold the reserve, another segment, and the events that detach all sessions.
        await assert_warns_before_it_refuses(cluster, 3 * SEGMENT_BYTES)
        await write_until_the_nodes_stop(cluster)
        if remedy == "archive":
            done = await cluster.command("audit", "archive")
            assert done.returncode == 0, done.stderr
        else:
            path = cluster.directory / CONFIG_NAME
            path.write_text(path.read_text().replace("[audit]\n", "[audit]\nfiles_max = 4\n"))
        cluster.start(*cluster.node_ids)
        await cluster.wait_ready(*cluster.node_ids)
        assert (await cluster.verify_all() == {1}) == (remedy == "archive")


@pytest.mark.timeout(600)
async def test_a_node_refuses_rather_than_lose_events_on_a_separate_audit_disk() -> None:
    async with small_disks(1, "trails", dir="trails") as cluster:
        await assert_warns_before_it_refuses(cluster, 3 * RESERVE_BYTES)
        assert (await cluster.command("audit", "archive")).returncode == 0
        assert await cluster.verify_all() == {1}


async def test_an_audit_disk_may_be_smaller_than_the_reserve_for_the_log() -> None:
    async with small_disks(1, "trails", StorageTable().disk_free_min_bytes, dir="trails") as cluster:
        assert await cluster.verify_all() == {1}
        assert "DISK_SHORT" not in cluster.log("vpn-1")


async def test_a_node_with_a_full_disk_is_backed_up_to_another_small_one() -> None:
    async with small_disks(1) as cluster:
        await cluster.log_in()
        stick = cluster.directory / "stick"
        stick.mkdir()
        cluster.host.run("mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", str(stick))
        cluster.host.run("fallocate", "--length", "800KiB", f"{stick}/other")
        cluster.fill()
        await until(lambda: "DISK_SHORT" in cluster.log("vpn-1"), "the node has noticed", within_s=WAIT_S)
        done = await cluster.command("snapshot", "save", f"{stick}/backup")
        assert done.returncode == 0, done.stderr


async def test_no_command_takes_the_reserve_of_a_node() -> None:
    async with small_disks(1) as cluster:
        await cluster.write_trail(RESERVE_BYTES)
        disk = cluster.disks["vpn-1"]
        for words in (
            ("audit", "verify", "--api"),
            ("audit", "archive", f"{disk}/old"),
            ("snapshot", "save", f"{disk}/a"),
        ):
            cluster.leave_free(RESERVE_BYTES + SEGMENT_BYTES + 4_096)
            done = await cluster.command(*words, TMPDIR=disk)
            assert (done.returncode, "must stay free for a node" in done.stderr) == (1, True), done
        assert "DISK_SHORT" not in cluster.log("vpn-1")
