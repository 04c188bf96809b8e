"""`wireguard export --local`, `recover` and `snapshot restore` use the data of the node that is installed here."""

import pytest

from raftstore.config import ClusterConfig
from raftstore.install import lookup
from raftstore.manage.backup.recovery import CONFIRMATION
from raftstore.manage.backup.saving import stopped_node
from raftstore.members import Member
from raftstore.ownership.snapshot import FrozenState
from raftstore.protocol.ops import change_table, join
from raftstore.storage import inspect
from raftstore.storage.store import Store
from raftstore.storage.values import HardState
from raftstore.system.disk import OsDisk
from raftstore.wireguard.clients.entry import CLIENTS, ClientEntry
from raftstore.wireguard.clients.keys import new_key, public_key
from tests.install.scratch_machine import Desk
from tests.support.effort import SMALL_LOG
from tests.support.fake_cluster import cli
from tests.support.machines import encode_batch, encode_map, pack

pytestmark = pytest.mark.slow

GATEWAYS = {"address": "192.0.2.5", "clients": ["10.8.0.0/24"]}
KEYS = {name: public_key(new_key()) for name in ("alice", "bob")}
RECOVER = ("recover", "--keep-sessions", "--node", "vpn-2", "--confirm", CONFIRMATION)
EXPORT = ("wireguard", "export", "--local")


@pytest.fixture
def desk(tmp_path):
    return Desk(tmp_path / "desk", wireguard=GATEWAYS)


@pytest.fixture
def data(desk, host, monkeypatch):
    """The data directory of the installed node vpn-2. Alice is in its snapshot, and bob only in the later log."""
    monkeypatch.setattr(lookup, "Machine", lambda: host.machine)
    host.install(desk.bundle())
    directory = ClusterConfig.load(host.machine.config_path).node("vpn-2").data_dir
    store = opened(directory)
    store.set_hard_state(HardState(1, None))
    first = encode_map(1, [Member(f"vpn-{i}", "127.0.0.1:1") for i in (1, 2, 3)], {})
    store.append([(b"\x02" + first, 1, 1), (adding("alice", 0), 2, 1)])
    store.close()
    with stopped_node(directory) as found:
        chunks = list(FrozenState(found.machine).chunks())
        version = found.machine.table.version
    store = opened(directory)
    writer = store.begin_snapshot(2, 1)
    for chunk in chunks:
        writer.write(chunk)
    writer.commit()
    store.append([(adding("bob", version), 3, 1)])
    store.close()
    return directory


def opened(directory):
    return Store.open(OsDisk(), str(directory), cluster="vpn", node_id="vpn-2", limits=SMALL_LOG)[0]


def adding(name, version):
    number = list(KEYS).index(name) + 2
    entry = ClientEntry(KEYS[name], (f"10.8.0.{number}",), KEYS[name])
    joins = [pack(join, 1, 2**50)] if name == "alice" else []
    change = pack(change_table, number, 2**50, version, [[CLIENTS + name, entry.pack()]])
    return b"\x00" + encode_batch(1_000, 1_700_000_000_000, None, [("vpn-2", 7, 0, [*joins, change])])


def exported(desk):
    result = cli(*EXPORT, "-c", str(desk.path))
    assert result.exit_code == 0, result.output
    assert "the copy of vpn-2, last updated on 2023-11-14 at 22:13:20 UTC. It may be old" in result.stderr
    assert result.stdout.count("[Interface]") == 1 and "may be old" not in result.stdout
    return [name for name, key in KEYS.items() if key in result.stdout]


@pytest.mark.parametrize("runs", [False, True])
def test_an_export_reads_the_whole_log_and_changes_nothing(desk, host, data, runs):
    store = opened(data)
    if not runs:
        store.close()
    before = host.everything()
    assert exported(desk) == ["alice", "bob"]
    assert host.everything() == before
    store.close()


def test_an_export_skips_a_damaged_snapshot_if_the_log_is_complete(desk, data):
    [snapshot] = (data / "snapshots").iterdir()
    snapshot.write_bytes(snapshot.read_bytes()[:-1])
    assert exported(desk) == ["alice", "bob"]


def test_an_export_reads_again_if_the_node_deletes_a_file_meanwhile(desk, data, monkeypatch):
    def deleted(*_, **__):
        monkeypatch.setattr(inspect, "read_log", read_log)
        raise FileNotFoundError

    read_log = inspect.read_log
    monkeypatch.setattr(inspect, "read_log", deleted)
    assert exported(desk) == ["alice", "bob"]


def test_a_damaged_log_exports_nothing(desk, data):
    [segment] = (data / "wal").iterdir()
    segment.write_bytes(b"?" + segment.read_bytes()[1:])
    result = cli(*EXPORT, "-c", str(desk.path))
    assert (result.exit_code, result.stdout) == (1, "")
    assert str(segment) in result.stderr and "move the data directory away" not in result.stderr


@pytest.mark.parametrize("command", [EXPORT, RECOVER])
def test_another_cluster_of_the_same_name_is_left_alone(tmp_path, host, data, command):
    other = Desk(tmp_path / "other", wireguard=GATEWAYS)
    before = host.everything()
    result = cli(*command, "-c", str(other.path))
    assert (result.exit_code, result.stdout) == (1, "") and str(other.directory) in result.stderr
    assert host.everything() == before


def test_recover_finds_the_data_and_mentions_the_service(desk, data):
    store = opened(data)
    refused = cli(*RECOVER, "-c", str(desk.path))
    assert refused.exit_code == 1 and "Stop it first: systemctl stop raftstore@vpn-2" in refused.stderr
    store.close()
    done = cli(*RECOVER, "-c", str(desk.path))
    assert done.exit_code == 0 and "Start it: systemctl start raftstore@vpn-2\n" in done.stdout, done.output
    assert len(list(data.parent.glob("vpn-2.before-*"))) == 1


def test_without_a_service_recover_names_the_installed_file(desk, host, data):
    host.machine.unit_path.unlink()
    done = cli(*RECOVER, "-c", str(desk.path))
    assert f"Start it: raftstore run --node vpn-2 --config {host.machine.config_path}\n" in done.stdout, done.output


def test_a_backup_is_restored_where_the_service_reads_it(desk, data):
    aside = data.rename(data.with_name("aside"))
    [backup] = (aside / "snapshots").iterdir()
    done = cli("snapshot", "restore", "--keep-sessions", str(backup), "--node", "vpn-2", "-c", str(desk.path))
    assert done.exit_code == 0 and "Start it: systemctl start raftstore@vpn-2\n" in done.stdout, done.output
    assert (data / "identity").exists()


def test_doctor_checks_the_installed_node_unless_a_file_is_named(tmp_path, host, monkeypatch):
    desk = Desk(tmp_path / "desk")  # without gateways, whose checks would probe this machine's interfaces
    host.install(desk.bundle())
    monkeypatch.setattr(lookup, "Machine", lambda: host.machine)
    monkeypatch.chdir(desk.directory)
    assert f"{host.etc}/data/vpn-2 has" in cli("doctor", "--node", "vpn-2").stdout
    assert f"{desk.directory}/data/vpn-2 has" in cli("doctor", "--node", "vpn-2", "--config", "cluster.conf").stdout
    host.uninstall()
    assert f"{desk.directory}/data/vpn-2 has" in cli("doctor", "--node", "vpn-2").stdout
