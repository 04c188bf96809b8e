"""Messages from a member with bad memory, buggy code or a stolen key. None may keep a node from restarting."""

import hashlib
import random
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest

from raftstore.local import LocalNode
from raftstore.members import MapEntry, Member, Setting, pack_map_entry
from raftstore.node.disk.snapshot_keeper import SnapshotKeeper
from raftstore.ownership import StateMachine
from raftstore.ownership.snapshot import FrozenState, restore
from raftstore.protocol import ops
from raftstore.protocol.codec import is_bool, is_bytes, is_entries
from raftstore.raft import messages
from raftstore.raft.node import TERM_LEAP_MAX
from raftstore.storage.store import Store
from raftstore.storage.values import HardState, Limits, SnapshotInfo
from raftstore.storage.writer import StorageWorker
from raftstore.system.disk import OsDisk, OsFile
from raftstore.testing.waiting import until
from tests.node.one_node import config_in
from tests.support.effort import SMALL_LOG
from tests.support.machines import encode_batch, encode_map, pack
from tests.support.virtual_cluster import BINDING, ready_world, requests_of

U64_MAX = 2**64 - 1
PATIENCE_S = 20
EXAMPLES: dict[object, Any] = {is_bool: True, is_bytes: b"", is_entries: []}


def example_of(kind: str, term: int) -> bytes:
    """A Raft message of that kind and term."""
    message: dict[str, Any] = {"type": kind}
    message |= {field: EXAMPLES.get(messages.CHECKS.get(field), 1) for field in messages.SCHEMAS[kind][1].split()}
    if kind == "install_snapshot":
        message |= {"sha256": bytes(32), "offset": 0, "size": 1, "data": b"x"}
    return messages.encode({**message, "term": term})


@pytest.mark.parametrize("kind", messages.SCHEMAS)
def test_an_impossible_term_is_refused_and_reported(kind: str) -> None:
    """The node stores and forwards nothing of the message, and drops the link. The cluster continues."""
    world = ready_world(5)
    node, peer = world.nodes["vpn-1"], world.nodes["vpn-2"]
    for term in (U64_MAX, node.cor.raft.term + TERM_LEAP_MAX + 1):
        state = node.disk.durable_state
        node.reports.clear()
        node.cor.receive(peer.node_id, example_of(kind, term))
        assert node.reports == ["MALFORMED_MESSAGE"] and peer.node_id not in node.links
        world.run(100)
        assert node.disk.durable_state[0] == state[0]
        world.heal()
        world.wait_ready()
    assert max(n.cor.raft.term for n in world.nodes.values()) < 100
    assert node.do(requests_of(world).create("s", BINDING, None, None, None)).reason is None


class Receiving:
    """Snapshots of a node on a real disk, which has one good snapshot, and a peer that sends another."""

    def __init__(self, directory: Path, disk: OsDisk | None = None) -> None:
        self.failures: list[str] = []
        self.store = opened(directory / "own", disk)
        self.posted: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self.worker = StorageWorker(
            self.store,
            post=self.posted.put,
            on_durable=lambda _: None,
            on_failure=lambda e: self.fail("disk", str(e)),
            on_space=lambda _: None,
        )
        self.worker.start()
        self.keeper = SnapshotKeeper(self.store, self.worker, lambda *_: None, self.fail, self.fail)
        save(self.store, 5, machine_at(5))
        self.peer = opened(directory / "peer")

    def fail(self, kind: str, detail: str) -> None:
        self.failures.append(kind)

    def receive(self, index: int, chunks: Iterator[bytes]) -> list[bool]:
        """Receive the peer's snapshot completely and with the right checksum. Returns whether it was installed."""
        info = save(self.peer, index, chunks)
        data = self.peer.snapshot_reader().read(info, 0, info.size_bytes)
        snapshot = SnapshotInfo(index, 1, len(data), hashlib.sha256(data).digest())
        installed: list[bool] = []
        while self.keeper.receive(snapshot, 0, data) != len(data):
            self.posted.get(timeout=PATIENCE_S)()
        self.keeper.install(snapshot, lambda cluster_map: installed.append(cluster_map is not None))
        while not (installed or self.failures):
            self.posted.get(timeout=PATIENCE_S)()
        self.worker.close()
        return installed


def opened(directory: Path, disk: OsDisk | None = None) -> Store:
    store, _ = Store.open(
        disk or OsDisk(), str(directory), cluster="c", node_id="n", limits=SMALL_LOG, entropy=random.Random(1).randbytes
    )
    store.set_hard_state(HardState(1, None))
    return store


def machine_at(index: int) -> Iterator[bytes]:
    """The chunks of a machine that has applied entries up to that index."""
    machine = StateMachine()
    machine.apply(index, 1, encode_map(1, [Member("n", "127.0.0.1:1", store_id=1)], {}))
    return FrozenState(machine).chunks()


def save(store: Store, index: int, chunks: Iterator[bytes]) -> Any:
    writer = store.begin_snapshot(index, 1)
    for chunk in chunks:
        writer.write(chunk)
    return writer.commit()


@pytest.mark.parametrize("chunks", [iter([b"no state"]), machine_at(10**6)], ids=["unreadable", "of a later entry"])
def test_a_snapshot_that_cannot_be_loaded_never_replaces_a_good_one(tmp_path: Path, chunks: Iterator[bytes]) -> None:
    """The checksum is right, but no node could start from it. The node stops, and starts from its old one."""
    rig = Receiving(tmp_path)
    assert rig.receive(9, chunks) == [] and rig.failures == ["SNAPSHOT_UNREADABLE"]
    rig.store.close()
    store, found = Store.open(OsDisk(), str(tmp_path / "own"), cluster="c", node_id="n", limits=SMALL_LOG)
    assert found.snapshot is not None
    assert restore(store.snapshot_reader().chunks(found.snapshot)).index == found.snapshot.index == 5
    store.close()


def test_a_snapshot_that_can_be_loaded_is_installed(tmp_path: Path) -> None:
    """Proves that the test above refuses its snapshots for the right reason."""
    rig = Receiving(tmp_path)
    assert rig.receive(9, machine_at(9)) == [True] and rig.failures == []
    assert rig.store.latest_snapshot is not None and rig.store.latest_snapshot.index == 9
    rig.store.close()


class HangingDisk(OsDisk):
    """A disk that hangs as soon as a snapshot from a peer is stored, until `answers` is set."""

    def __init__(self) -> None:
        self.answers = threading.Event()

    def open(self, path: str, *, create: bool = False, read_only: bool = False) -> OsFile:
        if create and path.endswith(".peer.tmp"):
            assert threading.current_thread() is not threading.main_thread(), "the event loop waits for the disk"
            self.answers.wait(PATIENCE_S)
        return super().open(path, create=create, read_only=read_only)


def test_a_disk_that_hangs_does_not_hold_up_the_loop_that_receives_a_snapshot(tmp_path: Path) -> None:
    """While it hangs, no other snapshot is accepted. Afterwards the second replaces the first, leaving no files."""
    disk = HangingDisk()
    rig = Receiving(tmp_path, disk)
    piece = bytes(Limits().snapshot_unsynced_bytes_max)
    assert rig.keeper.receive(SnapshotInfo(7, 1, 2 * len(piece), bytes(32)), 0, piece) == len(piece)
    assert rig.keeper.receive(SnapshotInfo(8, 1, 2 * len(piece), bytes(32)), 0, piece) == 0
    disk.answers.set()
    assert rig.receive(9, machine_at(9)) == [True] and rig.failures == []
    assert not list((tmp_path / "own").rglob("*.tmp"))
    rig.store.close()


async def test_a_node_starts_again_whatever_numbers_an_entry_held(tmp_path: Path) -> None:
    """The log, and then a snapshot, hold the largest possible numbers. The node still serves after a restart."""
    config, last = config_in(tmp_path), ops.NUMBER_MAX
    long_ms = 31_536_000_000
    settings: dict[str, Setting] = {"timing.lease_ttl_ms": 600_000, "sessions.ttl_max_ms": long_ms}
    entry = [
        pack(ops.create, ops.SEQ_MAX, last, "long", BINDING, long_ms),
        pack(ops.reattach, ops.SEQ_MAX - 1, last, "long", 1, BINDING, last),
    ]
    strange = ("stranger", U64_MAX, ops.SEQ_MAX, [pack(ops.join, ops.SEQ_MAX, last)])

    async def poison(*, with_snapshot: bool) -> None:
        async with LocalNode(config, "vpn-1", insecure=True, own_thread=False) as node:
            runtime = node._runtime
            raft, stamp_ms = runtime.core.raft, runtime.machine.clock_ms
            cluster_map = runtime.machine.cluster_map
            assert cluster_map is not None
            raft.propose_map(pack_map_entry(MapEntry(last, last, "", cluster_map.with_settings(settings))))
            groups = [("vpn-1", runtime.incarnation, 1, entry), strange]
            for stamp in (last, stamp_ms):
                index = raft.propose(encode_batch(stamp, last, None, groups))
                assert index is not None
            runtime.core.ask_step()
            await until(lambda: raft.last_applied >= index and "long" in runtime.machine.sessions)
            if with_snapshot:
                runtime.persistence._write_snapshot()
                await until(lambda: runtime.persistence.snapshots_written == 1)

    async def serves(session_id: str) -> None:
        async with LocalNode(config, "vpn-1", insecure=True, own_thread=False) as node:
            assert (await node.create(session_id, binding=BINDING)).state_version == 1
            assert (await node.get("long")).owner == "vpn-1"

    for with_snapshot in (False, True):
        await poison(with_snapshot=with_snapshot)
        await serves(f"after-{with_snapshot}")
