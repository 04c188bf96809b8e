"""`audit.client_addresses` is in the cluster map only once someone has chosen a value."""

import pytest

from raftstore import Binding, manage
from raftstore.config import ClusterConfig
from raftstore.local import local_cluster
from raftstore.manage.backup import recovery
from raftstore.manage.backup.saving import stopped_node
from raftstore.members import CLIENT_ADDRESSES, LEVEL_MAX, Member
from raftstore.ownership import StateMachine
from raftstore.ownership.snapshot import FrozenState
from raftstore.storage.snapshot_format import SnapshotHeader, encode_file
from raftstore.storage.wal_format import digest16
from tests.support.fake_cluster import CONFIG, FakeCluster
from tests.support.fake_node import first_map
from tests.support.machines import encode_map

OMITTING = '\n[audit]\nclient_addresses = "omit"\n'


def load(path, more=""):
    path.write_text(CONFIG + "\n[storage]\nwal_segment_bytes = 4194304\n" + more)
    return ClusterConfig.load(path)


@pytest.mark.parametrize(("more", "level", "held"), [("", 2, None), (OMITTING, 1, None), (OMITTING, 2, "omit")])
def test_the_first_map_has_it_only_if_it_was_set_and_the_level_supports_it(tmp_path, more, level, held):
    config = load(tmp_path / "cluster.conf", more)
    made = config.first_map("c1", level, dict.fromkeys(config.node_ids, 1))
    assert dict(made.settings).get(CLIENT_ADDRESSES) == held
    assert (config.differences(made), config.changes_of(made)) == ([], {})
    assert manage.settings_of(made).get(CLIENT_ADDRESSES) == (None if level == 1 else held or "record")


def test_a_file_that_differs_from_the_effective_default_is_reported(tmp_path):
    usual = load(tmp_path / "cluster.conf")
    made = usual.first_map("c1", 2, dict.fromkeys(usual.node_ids, 1))
    assert load(tmp_path / "cluster.conf", OMITTING).differences(made) == [
        f"{CLIENT_ADDRESSES} is record, and not omit"
    ]
    recording = load(tmp_path / "cluster.conf", OMITTING.replace("omit", "record"))
    assert recording.changes_of(made.with_settings({CLIENT_ADDRESSES: "omit"})) == {CLIENT_ADDRESSES: "record"}


@pytest.mark.parametrize(
    ("more", "changes", "held"), [(OMITTING, {"takeover": "auto"}, None), ("", {CLIENT_ADDRESSES: "omit"}, "omit")]
)
async def test_a_change_of_settings_takes_nothing_from_the_file(tmp_path, more, changes, held):
    nodes = FakeCluster(tmp_path)
    nodes.maps.append(first_map()._replace(level=LEVEL_MAX))
    nodes.path.write_text(nodes.path.read_text() + more)
    nodes.start()
    try:
        changed = await manage.change_settings(manage.Cluster(nodes.path), changes)
    finally:
        nodes.close()
    assert changes.items() <= manage.settings_of(changed).items()
    assert dict(changed.settings).get(CLIENT_ADDRESSES) == held


def test_a_restored_cluster_keeps_omitting_addresses_regardless_of_the_file(tmp_path, monkeypatch):
    monkeypatch.setattr(recovery, "_accepts_connections", lambda address: False)  # These ports may be in use.
    config = load(tmp_path / "cluster.conf")
    machine = StateMachine()
    members = [Member(node_id, f"{node_id}:1") for node_id in config.node_ids]
    machine.apply(1, 1, encode_map(1, members, {CLIENT_ADDRESSES: "omit"}, level=2))
    saved = tmp_path / "saved.snap"
    saved.write_bytes(b"".join(encode_file(SnapshotHeader(1, 1, digest16("test")), FrozenState(machine).chunks())))

    assert manage.restore_cluster(config, "vpn-1", saved, end_sessions=False).changed_settings == []
    with stopped_node(config.node("vpn-1").data_dir) as restored:
        assert restored.machine.params["client_addresses"] == "omit"


@pytest.mark.parametrize("strategy", ["shared", "sticky"])
@pytest.mark.parametrize(("choice", "remote"), [("record", "198.51.100.7:1"), ("omit", "")])
async def test_a_program_finds_the_address_in_the_events_of_its_node(strategy, choice, remote):
    async with local_cluster(1, strategy=strategy, audit={"client_addresses": choice}) as nodes:
        (node,) = nodes.values()
        await node.create(binding=Binding("t1", "udp", "198.51.100.7:1"))
        assert await anext(event["remote"] async for event in node.events() if event["session_id"]) == remote
