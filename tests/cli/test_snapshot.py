"""`raftstore snapshot` with files, and what it refuses. tests/integration/test_recover.py uses real nodes."""

import json
from pathlib import Path
from zlib import crc32

import msgpack
import pytest

from raftstore import manage
from raftstore.audit.read import read_events
from raftstore.audit.trail import AuditTrail
from raftstore.audit.verify import verify_files
from raftstore.client import Client
from raftstore.config import ClusterConfig
from raftstore.config.tables import AuditTable
from raftstore.errors import Unavailable
from raftstore.manage.backup import recovery
from raftstore.manage.backup.saving import stopped_node
from raftstore.members import Member, read_map_entry
from raftstore.ownership import StateMachine
from raftstore.ownership.snapshot import FrozenState
from raftstore.protocol import ops
from raftstore.protocol.formats import SNAPSHOT_FORMATS
from raftstore.storage.snapshot_format import SnapshotHeader, encode_file
from raftstore.storage.store import Store
from raftstore.storage.values import HardState
from raftstore.storage.wal_format import digest16
from raftstore.system.disk import OsDisk
from raftstore.types import Reason
from tests.support.effort import SMALL_LOG
from tests.support.fake_cluster import CONFIG, cli
from tests.support.machines import encode_batch, encode_map, pack

BINDING = ("t1", "udp", "198.51.100.7:51820")


def entries(*names: str) -> list[bytes]:
    """A log that bootstraps a cluster, lets vpn-1 join and creates two sessions, which are alice and bob by default."""
    made = [
        pack(ops.create, seq, 2**50, name, BINDING, 600_000) for seq, name in enumerate(names or ("alice", "bob"), 2)
    ]
    joined = encode_batch(1_000, 1_700_000_000_000, None, [("vpn-1", 7, 0, [pack(ops.join, 1, 2**50), *made])])
    return [encode_map(1, [Member(f"vpn-{i}", f"vpn-{i}:1") for i in (1, 2, 3)], {}), joined]


@pytest.fixture
def conf(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(recovery, "_accepts_connections", lambda address: False)  # These ports may be in use.
    path = tmp_path / "cluster.conf"
    path.write_text(CONFIG + "\n[storage]\nwal_segment_bytes = 4194304\n")  # Startup reads the whole file.
    return path


@pytest.fixture
def saved(tmp_path: Path) -> Path:
    """A snapshot file of the cluster "test"."""
    machine = StateMachine()
    for index, data in enumerate(entries(), 1):
        machine.apply(index, 1, data)
    path = tmp_path / "saved.snap"
    path.write_bytes(b"".join(encode_file(SnapshotHeader(2, 1, digest16("test")), FrozenState(machine).chunks())))
    return path


def test_inspect_shows_the_contents_of_a_file(conf, saved):
    """The file holds only a digest of the cluster name, so the name is shown only if cluster.conf matches it."""
    shown = json.loads(cli("snapshot", "inspect", str(saved), "-c", str(conf), "-o", "json").stdout)
    expected = {"whole": True, "cluster": "test", "cluster_id": "c1", "index": 2, "sessions": {"ATTACHED": 2}}
    assert shown.items() >= expected.items()


@pytest.mark.parametrize("damage", [lambda data: data[:-1], lambda data: data[:99] + b"?" + data[100:]])
def test_a_damaged_file_is_never_used(conf, saved, damage):
    saved.write_bytes(damage(saved.read_bytes()))
    seen = cli("snapshot", "inspect", str(saved), "-o", "json")
    assert (seen.exit_code, json.loads(seen.stdout)) == (1, {"whole": False})
    assert cli("snapshot", "restore", "--keep-sessions", str(saved), "--node", "vpn-1", "-c", str(conf)).exit_code == 1
    assert sorted(conf.parent.iterdir()) == [conf, saved]


def test_restore_needs_an_empty_directory(conf, saved):
    """The existing contents may be the only copy."""
    directory = conf.parent / "data" / "vpn-1"
    directory.mkdir(parents=True)
    (directory / "mine").touch()
    refused = cli("snapshot", "restore", "--keep-sessions", str(saved), "--node", "vpn-1", "-c", str(conf))
    assert refused.exit_code == 1 and "is not empty" in refused.stderr
    assert [path.name for path in directory.parent.rglob("*")] == ["vpn-1", "mine"]
    (directory / "mine").unlink()
    assert cli("snapshot", "restore", "--keep-sessions", str(saved), "--node", "vpn-1", "-c", str(conf)).exit_code == 0


@pytest.mark.parametrize(
    "command", [("snapshot", "restore", "--keep-sessions", "saved.snap"), ("recover", "--keep-sessions")]
)
def test_a_data_directory_that_is_a_mount_point_is_refused(conf, saved, monkeypatch, command):
    """Both commands must rename the directory, and a mount point cannot be renamed. The error says what to do."""
    monkeypatch.chdir(conf.parent)
    monkeypatch.setattr(Path, "is_mount", lambda path: path == conf.parent / "data" / "vpn-1")
    refused = cli(*command, "--node", "vpn-1", "-c", str(conf))
    assert refused.exit_code == 1 and "is a mount point, which cannot be renamed. Make a directory" in refused.stderr


def test_restore_refuses_while_the_previous_cluster_is_running(conf, saved, monkeypatch):
    """It may run at addresses that `cluster.conf` does not list, and the restored node would serve alongside it."""
    monkeypatch.setattr(recovery, "_accepts_connections", lambda address: address == "vpn-3:1")
    refused = cli("snapshot", "restore", "--keep-sessions", str(saved), "--node", "vpn-1", "-c", str(conf))
    assert refused.exit_code == 1 and "still answer: vpn-3." in refused.stderr
    assert sorted(conf.parent.iterdir()) == [conf, saved]


def test_a_restored_node_has_to_wait_for_the_others(conf, saved):
    """With the first version of the map, a node leads only when all others have stored it (raft/election.py)."""
    assert cli("snapshot", "restore", "--keep-sessions", str(saved), "--node", "vpn-1", "-c", str(conf)).exit_code == 0
    store, found = Store.open(OsDisk(), str(conf.parent / "data" / "vpn-1"), cluster="test", node_id="vpn-1")
    store.close()
    [(command, _, _)] = found.entries
    entry = read_map_entry(command[1:])
    assert entry is not None and entry.cluster_map.version == 1
    assert entry.cluster_map.seats == {"vpn-1": found.store_id}


def test_an_interrupted_recovery_says_where_the_data_is(conf):
    """Recovery renames the old directory, then moves the new one into place. The power may fail in between."""
    recover = ("recover", "--keep-sessions", "--node", "vpn-1", "-c", str(conf), "--confirm", recovery.CONFIRMATION)
    assert cli(*recover).stderr.endswith("vpn-1 is not the data directory of a node.\n")
    former = conf.parent / "data" / "vpn-1.before-20261223T010101"
    former.mkdir(parents=True)
    refused = cli(*recover)
    assert refused.exit_code == 1 and f"the data is in {former}. Rename that to" in refused.stderr


def test_a_stopped_node_is_read_with_all_entries_of_its_log(conf):
    """It is unknown which of them were committed, and an acknowledged one may be among the last."""
    directory = conf.parent / "data" / "vpn-1"
    store, _ = Store.open(OsDisk(), str(directory), cluster="test", node_id="vpn-1", limits=SMALL_LOG)
    store.set_hard_state(HardState(1, None))
    first, second = entries()
    store.append([(b"\x02" + first, 1, 1), (b"\x01", 2, 1), (b"\x00" + second, 3, 1)])
    assert "is in use" in cli("recover", "--keep-sessions", "--node", "vpn-1", "-c", str(conf)).stderr
    store.close()
    with stopped_node(directory) as found:
        assert (found.end, len(found.machine.sessions)) == ((3, 1), 2)


def test_a_recovery_completes_the_audit_trail(conf):
    """A node writes its audit files twice a second, so after a crash its log is ahead of them."""
    node = ClusterConfig.load(conf).node("vpn-1")
    store, _ = Store.open(OsDisk(), str(node.data_dir), cluster="test", node_id="vpn-1", limits=SMALL_LOG)
    store.set_hard_state(HardState(1, None))
    store.append([(b"\x02" + entries()[0], 1, 1), (b"\x00" + entries()[1], 2, 1)])
    store.close()
    recover = ("recover", "--keep-sessions", "--node", "vpn-1", "-c", str(conf), "--confirm")
    assert cli(*recover, "no").exit_code == 1 and not list(node.audit_dir.glob("*"))
    assert cli(*recover, recovery.CONFIRMATION).exit_code == 0
    found = [event["event"] for event in read_events(node.audit_dir, 0, 99)]
    assert found == ["MapChanged", "NodeJoined", "SessionCreated", "SessionCreated"]


def test_a_recovery_adds_nothing_to_a_trail_with_a_different_history(conf):
    """The end of the log was never committed, and the audit files contain what replaced it. They must stay intact."""
    node = ClusterConfig.load(conf).node("vpn-1")
    trail = AuditTrail(node.audit_dir, cluster="test", node_id="vpn-1", bounds=AuditTable(), on_problem=print)
    trail.open(start_writer=False)
    machine = StateMachine()
    for index, data in enumerate(entries("carol", "dave"), 1):
        first, done = machine.event_seq + 1, machine.apply(index, 1, data)
        trail.append(index, first, done.events, done.head)
    trail.close(1)
    store, _ = Store.open(OsDisk(), str(node.data_dir), cluster="test", node_id="vpn-1", limits=SMALL_LOG)
    store.set_hard_state(HardState(1, None))
    begun, joined = entries()
    eve = encode_batch(
        1_001, 1_700_000_000_001, None, [("vpn-1", 7, 3, [pack(ops.create, 4, 2**50, "eve", None, 9_000)])]
    )
    store.append([(b"\x02" + begun, 1, 1), (b"\x00" + joined, 2, 1), (b"\x00" + eve, 3, 1)])
    store.close()
    assert (
        cli(
            "recover", "--keep-sessions", "--node", "vpn-1", "-c", str(conf), "--confirm", recovery.CONFIRMATION
        ).exit_code
        == 0
    )
    assert [event["session_id"] for event in read_events(node.audit_dir, 2, 99)] == ["carol", "dave"]
    assert verify_files(list(node.audit_dir.glob("*.jsonl"))).problems == []


def test_a_log_of_a_newer_level_is_not_read(conf, monkeypatch):
    """This release would silently skip the operations that it does not know."""
    directory = conf.parent / "data" / "vpn-1"
    store, _ = Store.open(OsDisk(), str(directory), cluster="test", node_id="vpn-1", limits=SMALL_LOG)
    store.set_hard_state(HardState(1, None))
    store.append([(b"\x02" + entries()[0], 1, 1)])
    store.close()
    monkeypatch.setattr("raftstore.manage.backup.saving.LEVEL_MAX", 0)
    refused = cli("recover", "--keep-sessions", "--node", "vpn-1", "-c", str(conf))
    assert "uses protocol level 1, but this release supports only level 0" in refused.stderr
    assert refused.exit_code == 1 and [path.name for path in directory.parent.iterdir()] == ["vpn-1"]


def test_a_snapshot_that_cannot_be_saved_leaves_no_file(cluster, tmp_path):
    """It could be mistaken for a backup."""
    cluster.nodes["vpn-1"].failure = Unavailable(Reason.NO_QUORUM)
    file = tmp_path / "out.snap"
    assert cluster.run("snapshot", "save", str(file)).exit_code == 3
    assert not file.exists()


def of_data_format(version: int) -> bytes:
    first_chunk = msgpack.packb([0, "raftstore-ownership", version])
    return b"".join(encode_file(SnapshotHeader(2, 1, digest16("test")), [first_chunk]))


@pytest.mark.parametrize(
    ("version", "advice"), [(1, "run `raftstore upgrade`"), (max(SNAPSHOT_FORMATS) + 1, "use the newer release")]
)
def test_a_backup_of_another_release_is_not_reported_as_damaged(conf, saved, version, advice):
    saved.write_bytes(of_data_format(version))
    seen = cli("snapshot", "inspect", str(saved), "-o", "json")
    assert json.loads(seen.stdout) == {"whole": None, "format_version": version}
    for result in (seen, cli("snapshot", "restore", "--keep-sessions", str(saved), "--node", "vpn-1", "-c", str(conf))):
        assert result.exit_code == 1 and f"{saved}: the snapshot has data format {version}" in result.stderr
        assert advice in result.stderr and "not intact" not in result.stderr
    assert sorted(conf.parent.iterdir()) == [conf, saved]


def test_a_backup_of_a_newer_level_is_not_restored(conf, saved, monkeypatch):
    monkeypatch.setattr("raftstore.manage.backup.saving.LEVEL_MAX", 0)
    refused = cli("snapshot", "restore", "--keep-sessions", str(saved), "--node", "vpn-1", "-c", str(conf))
    assert refused.exit_code == 1 and "uses protocol level 1, but this release supports only level 0" in refused.stderr
    assert sorted(conf.parent.iterdir()) == [conf, saved]


def test_every_command_names_the_upgrade_for_a_directory_of_data_format_1(conf, saved):
    directory = conf.parent / "data" / "vpn-1"
    directory.mkdir(parents=True)
    text = b'{"cluster": "test", "created_wall_ms": 1, "format_version": 1, "node_id": "vpn-1"}\n'
    (directory / "identity").write_bytes(b"%08x\n" % crc32(text) + text)
    node = ("--node", "vpn-1", "-c", str(conf))
    for command in (
        ("wal", "verify", str(directory)),
        ("wal", "dump", str(directory)),
        ("recover", "--keep-sessions", *node),
        ("snapshot", "restore", "--keep-sessions", str(saved), *node),
    ):
        result = cli(*command)
        assert result.exit_code == 1 and "stop all nodes and run `raftstore upgrade`" in result.output, command
    assert [path.name for path in directory.iterdir()] == ["identity"]


def test_no_command_skips_an_entry_of_an_unknown_format(conf):
    directory = conf.parent / "data" / "vpn-1"
    store, _ = Store.open(OsDisk(), str(directory), cluster="test", node_id="vpn-1", limits=SMALL_LOG)
    store.set_hard_state(HardState(1, None))
    store.append([(b"\x02" + entries()[0], 1, 1), (b"\x00" + msgpack.packb([3, "new"]), 2, 1)])
    store.close()
    node = ("--node", "vpn-1", "-c", str(conf))
    for command in (
        ("wal", "verify", str(directory)),
        ("recover", "--keep-sessions", *node),
        ("run", *node, "--log-level", "error"),
    ):
        result = cli(*command)
        assert result.exit_code == 1 and "entry 2 has entry format 3, which this release" in result.output, command
    assert "entry format 3, written by another release" in cli("wal", "dump", str(directory)).stdout


def test_a_program_restores_and_recovers_without_the_command_line(conf, saved, capsys):
    """It gets values and errors, and human-readable text only through its callback."""
    config = ClusterConfig.load(conf)
    assert manage.restore_cluster(config, "vpn-1", saved, end_sessions=False).waits_for == ["vpn-2", "vpn-3"]
    with pytest.raises(manage.ProcedureError, match="is not empty"):
        manage.restore_cluster(config, "vpn-1", saved, end_sessions=False)
    with pytest.raises(manage.ProcedureError, match="nothing was changed"):
        manage.recover_cluster(config, "vpn-1", confirm="yes", end_sessions=False)
    messages = []
    recovered = manage.recover_cluster(
        config, "vpn-1", confirm="the others are gone", progress=messages.append, end_sessions=False
    )
    assert recovered.old_data_dir.is_dir()
    assert "sessions get two owners" in messages[1]
    assert capsys.readouterr() == ("", "")


@pytest.mark.parametrize(
    ("second", "third", "newest"),
    [
        ({"last_term": 2, "last_index": 50}, {"last_term": 2, "last_index": 49}, "vpn-2"),
        ({"last_term": 2, "last_index": 50}, {"last_term": 3, "last_index": 45}, "vpn-3"),
    ],
)
def test_a_local_backup_without_a_majority_uses_the_newest_log(cluster, saved, monkeypatch, second, third, newest):
    asked = []

    async def pieces(client, consistency):
        asked.append((await client.status())["node"])
        yield saved.read_bytes()

    monkeypatch.setattr(Client, "snapshot", pieces)
    for node, end in zip(cluster.nodes.values(), ({"last_term": 2, "last_index": 7}, second, third), strict=True):
        node.leader = None
        node.extra_status = end
    result = cluster.run("snapshot", "save", "--local", str(saved.with_name("local.snap")))
    assert (result.exit_code, asked) == (0, [newest]) and f"the copy of {newest}" in result.stderr
