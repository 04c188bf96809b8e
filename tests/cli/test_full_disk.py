"""`raftstore run` on a small file system that fills up or is read-only, and the exit status that tells systemd why."""

import os
import re
import sys
from collections.abc import AsyncIterator

import pytest

from raftstore import OutcomeUnknown, Unavailable
from raftstore.client import Client, NoAnswer, Unreachable
from raftstore.testing.files import CONFIG_NAME
from raftstore.testing.namespace import Namespace
from raftstore.testing.processes import LocalProcesses

pytestmark = [pytest.mark.real_clock, pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a file system")]

TRY_AGAIN = 75
WAIT_S = 60
VALUE_BYTES = 512
SMALL = {
    "storage": {"wal_segment_bytes": 1 << 20, "disk_free_min_bytes": 1 << 20},
    "limits": {"entry_bytes_max": 1 << 18},
}
FAILING = """
import errno, os, runpy
def fail(*arguments): raise OSError(errno.{error}, os.strerror(errno.{error}))
os.{call} = fail
runpy.run_module("raftstore", run_name="__main__")
"""


class SmallDisk(LocalProcesses):
    """A single node whose data is on a file system of its own."""

    def __init__(self, host: Namespace) -> None:
        super().__init__(1, **SMALL)
        self.host = host
        self.volume = self.directory / "data"

    def run(self, *python: str) -> None:
        command = [*self.host.enter, sys.executable, *(python or ("-m", "raftstore")), "run", "--node", "vpn-1"]
        self.start_process("vpn-1", [*command, "--config", str(self.directory / CONFIG_NAME)])

    def ending(self) -> tuple[int, str]:
        return self.processes["vpn-1"].wait(WAIT_S), self.log("vpn-1").splitlines()[-1]

    def remount(self, options: str) -> None:
        self.host.run("mount", "-o", f"remount,{options}", str(self.volume))

    def fill(self) -> None:
        self.host.run("sh", "-c", f"cat /dev/zero > {self.volume}/filler || test -s {self.volume}/filler")


@pytest.fixture
async def node() -> AsyncIterator[SmallDisk]:
    host = Namespace()
    made = SmallDisk(host)
    made.volume.mkdir(exist_ok=True)
    host.ip("link set lo up")
    host.run("mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", str(made.volume))
    yield made
    made.close()
    host.kill()


async def save_until_it_fails(client: Client) -> int:
    """Return the number in the last value that was acknowledged."""
    session = await client.get("alice")
    for number in range((2 << 20) // VALUE_BYTES):
        value = str(number).encode().ljust(VALUE_BYTES)
        try:
            session = await client.set_value("alice", expected_version=session.state_version, value=value)
        except Unavailable, OutcomeUnknown, NoAnswer, Unreachable:
            return number - 1
    raise AssertionError("the log has not needed another segment")


async def test_a_node_that_cannot_create_a_segment_returns_with_all_it_has_acknowledged(node: SmallDisk) -> None:
    node.run()
    await node.bootstrap()
    await node.wait_ready("vpn-1")
    async with node.client("vpn-1") as client:
        await client.create("alice")
        node.fill()
        acknowledged = await save_until_it_fails(client)
    status, last_line = node.ending()
    assert "STORAGE_FAILED" in last_line
    assert "No space left on device" in last_line
    assert status == TRY_AGAIN
    node.host.run("rm", f"{node.volume}/filler")
    node.run()
    await node.wait_ready("vpn-1")
    async with node.client("vpn-1") as client:
        assert int((await client.get("alice")).value) >= acknowledged > 0


@pytest.mark.parametrize("lacking", ["blocks", "inodes"])
async def test_a_start_on_a_full_disk_can_be_repeated_until_there_is_space(node: SmallDisk, lacking: str) -> None:
    if lacking == "blocks":
        node.fill()
    else:
        node.remount("nr_inodes=5")
    node.run()
    assert node.ending()[0] == TRY_AGAIN
    node.remount("size=16m,nr_inodes=100")
    node.run()
    await node.bootstrap()
    await node.wait_ready("vpn-1")


@pytest.mark.parametrize(
    ("call", "error", "status"),
    [
        ("posix_fallocate", "EDQUOT", TRY_AGAIN),
        ("posix_fallocate", "EIO", 1),
        ("fdatasync", "ENOSPC", 1),
        ("fsync", "EDQUOT", 1),
    ],
)
async def test_a_failed_sync_or_a_broken_disk_needs_an_operator(node: SmallDisk, call, error, status: int) -> None:
    node.run("-c", FAILING.format(call=call, error=error))
    found, last_line = node.ending()
    assert "opening the data directory failed" in last_line
    assert ("replace the disk" in last_line) is (status == 1)
    assert found == status


async def test_a_read_only_disk_gets_the_command_that_remounts_it(node: SmallDisk) -> None:
    node.remount("ro")
    node.run()
    status, last_line = node.ending()
    assert status == 1
    assert not re.search("space|replace|move", last_line)
    [command] = re.findall("`(mount [^`]+)`", last_line)
    node.host.run("sh", "-c", command)
    node.run()
    await node.bootstrap()
    await node.wait_ready("vpn-1")
