"""What `snapshot restore` and `recover` keep of the old cluster: its sessions and its stored settings."""

import pytest

from raftstore import manage
from raftstore.config import ClusterConfig
from raftstore.manage.backup import recovery
from raftstore.manage.backup.saving import stopped_node
from raftstore.members import CLIENT_ADDRESSES, LEVEL_MAX, Member
from raftstore.ownership import StateMachine
from raftstore.ownership.records import RECOVERING, TERMINATED
from raftstore.ownership.snapshot import FrozenState
from raftstore.protocol import ops
from raftstore.raft.journal import NEW_MAP, REGULAR
from raftstore.storage.snapshot_format import SnapshotHeader, encode_file
from raftstore.storage.store import Store
from raftstore.storage.values import HardState
from raftstore.storage.wal_format import digest16
from raftstore.system.disk import OsDisk
from tests.support.effort import SMALL_LOG
from tests.support.fake_cluster import CONFIG, cli
from tests.support.machines import encode_batch, encode_map, pack

DRIFT = "timing.max_clock_drift_ppm"
STORED = {DRIFT: 55_555, CLIENT_ADDRESSES: "record"}
MEMBERS = [Member(f"vpn-{n}", f"vpn-{n}:1") for n in (1, 2, 3, 4)]  # The file lacks the last one.
LOGIN = [pack(ops.join, 1, 2**50), pack(ops.create, 2, 2**50, "alice", None, 9_000)]
MAP = encode_map(1, MEMBERS, STORED, level=LEVEL_MAX)
BATCH = encode_batch(1_000, 0, None, [("vpn-1", 7, 0, LOGIN)])


@pytest.fixture
def conf(tmp_path, monkeypatch):
    monkeypatch.setattr(recovery, "_accepts_connections", lambda address: False)  # These ports may be in use.
    path = tmp_path / "cluster.conf"
    path.write_text(CONFIG + "\n[storage]\nwal_segment_bytes = 4194304\n")
    return path


@pytest.fixture(params=["restore", "recover"])
def start_over(request, conf):
    """A function that runs one of the two commands on the same old state."""
    if request.param == "restore":
        machine = StateMachine()
        machine.apply(1, 1, MAP)
        machine.apply(2, 1, BATCH)
        file = conf.with_name("saved.snap")
        file.write_bytes(b"".join(encode_file(SnapshotHeader(2, 1, digest16("test")), FrozenState(machine).chunks())))
        command = ("snapshot", "restore", str(file))
    else:
        store, _ = Store.open(OsDisk(), str(data_of(conf)), cluster="test", node_id="vpn-1", limits=SMALL_LOG)
        store.set_hard_state(HardState(1, None))
        store.append([(NEW_MAP + MAP, 1, 1), (REGULAR + BATCH, 2, 1)])
        store.close()
        command = ("recover", "--confirm", recovery.CONFIRMATION)
    return lambda *options: cli(*command, "--node", "vpn-1", "-c", str(conf), *options)


def data_of(conf):
    return conf.parent / "data/vpn-1"


def new_state(conf):
    with stopped_node(data_of(conf)) as found:
        return found.machine


@pytest.mark.parametrize("options", [(), ("--end-sessions", "--keep-sessions")], ids=["neither", "both"])
def test_nothing_changes_without_one_choice_about_the_sessions(conf, start_over, options):
    before = sorted(conf.parent.rglob("*"))
    refused = start_over(*options)
    assert refused.exit_code == 2 and "either --end-sessions or --keep-sessions" in refused.stderr
    assert sorted(conf.parent.rglob("*")) == before


def test_a_program_must_choose_too(conf):
    config = ClusterConfig.load(conf)
    with pytest.raises(TypeError, match="end_sessions"):
        manage.restore_cluster(config, "vpn-1", conf.with_name("saved.snap"))
    with pytest.raises(TypeError, match="end_sessions"):
        manage.recover_cluster(config, "vpn-1", confirm=recovery.CONFIRMATION)


@pytest.mark.parametrize(("option", "state"), [("--end-sessions", TERMINATED), ("--keep-sessions", RECOVERING)])
def test_the_choice_decides_about_the_sessions(conf, start_over, option, state):
    assert start_over(option).exit_code == 0
    assert new_state(conf).sessions["alice"].state == state


def test_the_stored_settings_are_kept_with_the_members_of_the_file(conf, start_over):
    said = start_over("--keep-sessions").stderr
    kept = new_state(conf).cluster_map
    assert (manage.settings_of(kept)[DRIFT], list(kept.node_ids)) == (55_555, ["vpn-1", "vpn-2", "vpn-3"])
    assert f"keeps its stored setting: {DRIFT} is 55555, and not 10000" in said
    assert f"In the old cluster, {DRIFT}" not in said


def test_an_option_takes_the_settings_of_the_file(conf, start_over):
    said = start_over("--keep-sessions", "--settings-from-file").stderr
    assert manage.settings_of(new_state(conf).cluster_map)[DRIFT] == 10_000
    assert f"In the old cluster, {DRIFT} is 55555, and not 10000" in said


def test_a_file_that_omits_client_addresses_is_always_followed(conf, start_over):
    conf.write_text(conf.read_text() + '\n[audit]\nclient_addresses = "omit"\n')
    assert start_over("--keep-sessions").exit_code == 0
    assert new_state(conf).params["client_addresses"] == "omit"


def test_a_clock_behind_an_earlier_restore_needs_a_number_above_its_epochs(conf, start_over):
    """Otherwise the new cluster would repeat the epochs that the old one has issued since its data was current."""
    ahead = 4 * 10**15  # microseconds, in the year 2096
    assert start_over("--keep-sessions", "--above", str(ahead)).exit_code == 0
    saved = conf.with_name("again.snap")
    with stopped_node(data_of(conf)) as found:
        header = SnapshotHeader(*found.end, digest16("test"))
        saved.write_bytes(b"".join(encode_file(header, FrozenState(found.machine).chunks())))
    options = ("--keep-sessions", "--confirm", recovery.CONFIRMATION, "-c", str(conf))
    restore = ("snapshot", "restore", str(saved), "--node", "vpn-2", *options)
    for command in (restore, ("recover", "--node", "vpn-1", *options)):
        refused = cli(*command)
        assert refused.exit_code == 1 and "Correct the clock, or pass --above" in refused.stderr
    assert cli(*restore, "--above", str(ahead + 10**9)).exit_code == 0
