"""If the process has used up its file descriptors, its node keeps serving or waits, but does not fail."""

import contextlib
import errno
import os
import resource
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from raftstore.config import ClusterConfig
from raftstore.errors import OutcomeUnknown, StorageError
from raftstore.local import LocalNode
from raftstore.node.node import Node
from raftstore.storage.store import Store
from raftstore.system import descriptors
from raftstore.system.disk import OsDisk
from raftstore.testing.files import free_ports
from raftstore.types import Binding

pytestmark = pytest.mark.real_clock

SEGMENT_BYTES = 65_536  # This is so small that the log needs a new segment after about two hundred operations.
OPS = 400
ROOM = 64


@contextlib.contextmanager
def none_left() -> Iterator[None]:
    """The rest of the process uses every file descriptor that the process may have."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    taken = [os.open(os.devnull, os.O_RDONLY)]
    resource.setrlimit(resource.RLIMIT_NOFILE, (taken[0] + ROOM, hard))
    try:
        with pytest.raises(OSError) as end:
            while True:
                taken.append(os.open(os.devnull, os.O_RDONLY))
        assert end.value.errno == errno.EMFILE
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        for descriptor in taken:
            os.close(descriptor)


def config_in(directory: Path) -> ClusterConfig:
    """One node with small segments, so that it often needs new files."""
    node = {"id": "vpn-1", "peer": f"127.0.0.1:{free_ports(1)[0]}"}
    data = {"cluster": "c", "storage": {"disk_free_min_bytes": 0}, "node": [node]}
    config = ClusterConfig.from_dict(data, base_dir=directory)
    return replace(config, storage=replace(config.storage, wal_segment_bytes=SEGMENT_BYTES))


async def create(node: Node, first: int, timeout_ms: int = 10_000) -> None:
    """Create a few hundred sessions with long addresses."""
    binding = Binding("t" * 128, "udp", "r" * 128)
    names = [f"s-{number}" for number in range(first, first + OPS)]
    for name in names:
        await node.create(name, binding=binding, timeout_ms=timeout_ms)


def segments(node: Node) -> int:
    """The number of segment files in its log."""
    return len(list((node.config.node("vpn-1").data_dir / "wal").iterdir()))


async def test_a_gateway_that_uses_all_descriptors_does_not_starve_its_own_store(tmp_path: Path) -> None:
    """The node keeps a few descriptors in reserve, so its log can still open new files."""
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True) as node:
        before = segments(node)
        with none_left():
            await create(node, 0)
        assert segments(node) > before + 1


async def test_a_shortage_that_outlasts_the_reserve_is_waited_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Operations wait as if the disk hung. Once descriptors are available again, the node continues on its own."""
    monkeypatch.setattr(descriptors, "SPARES_MAX", 0)
    monkeypatch.setattr(descriptors.RESERVE, "_spares", [])
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True) as node:
        with none_left(), pytest.raises(OutcomeUnknown):
            await create(node, 0, timeout_ms=500)
        await create(node, OPS)
        assert node.status()["stopped"] is None


async def test_a_stop_does_not_wait_for_descriptors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Everything acknowledged is in the log, and the directory can be opened again."""
    monkeypatch.setattr("raftstore.node.shutdown.STOP_STEP_MS", 100)
    monkeypatch.setattr(descriptors, "SPARES_MAX", 0)
    monkeypatch.setattr(descriptors.RESERVE, "_spares", [])
    config = config_in(tmp_path)
    node = LocalNode(config, "vpn-1", insecure=True)
    await node.start()
    await node.create("known")
    with none_left():
        with pytest.raises(OutcomeUnknown):
            await create(node, 0, timeout_ms=500)
        await node.stop()
    async with LocalNode(config, "vpn-1", insecure=True) as again:
        assert (await again.get("known")).state_version == 1
        first = await again.get("s-0")  # It is detached as soon as the lease of the previous process has expired.
        assert first.state_version == (1 if first.binding else 2) and first.last_binding is not None


def test_a_start_without_descriptors_says_what_to_do(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error names the limit to raise, and does not blame the disk."""
    monkeypatch.setattr(descriptors, "SPARES_MAX", 0)
    monkeypatch.setattr(descriptors.RESERVE, "_spares", [])
    disk = OsDisk()
    with none_left(), pytest.raises(StorageError, match="ulimit -n") as refused:
        Store.open(disk, str(tmp_path / "data"), cluster="c", node_id="n")
    assert "replace the disk" not in str(refused.value)
    Store.open(disk, str(tmp_path / "data"), cluster="c", node_id="n")[0].close()
