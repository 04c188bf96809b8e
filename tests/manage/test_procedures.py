"""A program calls the operator's procedures without the command line. tests/cli has the details of each."""

import pytest

from raftstore import InvalidArgument, RaftstoreError, Reason, Rejected, Unavailable, manage
from raftstore.wireguard.clients.keys import new_key
from tests.support.fake_cluster import FakeCluster
from tests.support.fake_node import first_map


@pytest.fixture
def nodes(tmp_path, capsys):
    """Three fake nodes of a bootstrapped cluster. No procedure may print anything."""
    fake = FakeCluster(tmp_path)
    fake.maps.append(first_map())
    fake.start()
    yield fake
    fake.close()
    assert capsys.readouterr() == ("", "")


def test_every_public_name_exists_and_is_documented():
    assert set(manage.__all__) <= set(dir(manage))
    assert [name for name in manage.__all__ if not getattr(manage, name).__doc__] == []
    assert not hasattr(manage, "remove_members")


async def test_the_health_check_names_a_lost_node_and_the_fix(nodes):
    cluster = manage.Cluster(nodes.path)
    assert (await manage.check_health(cluster)).verdict.condition is manage.Condition.OK
    nodes.stop("vpn-3")
    health = await manage.check_health(cluster)
    assert health.verdict.condition is manage.Condition.DEGRADED
    assert health.verdict.command == "raftstore failover --from vpn-3"
    assert [row.state for row in health.rows] == ["serves", "serves", "gone"]
    assert isinstance(health.views["vpn-3"], manage.Unanswered)


async def test_a_silent_cluster_is_a_verdict_for_the_health_check_and_an_error_for_a_change(nodes):
    nodes.stop()
    cluster = manage.Cluster(nodes.path)
    assert (await manage.check_health(cluster)).verdict.condition is manage.Condition.ERROR
    with pytest.raises(manage.NoNodeAnswersError) as raised:
        await manage.update_member(cluster, "vpn-2", weight=3)
    assert [reason.split()[0] for reason in raised.value.reasons] == ["vpn-1", "vpn-2", "vpn-3"]


async def test_a_lost_member_is_replaced(nodes):
    nodes.gone.add("vpn-3")
    nodes.stop("vpn-3")
    added = await manage.add_member(manage.Cluster(nodes.path), "vpn-4", "127.0.0.1:7409", weight=2)
    assert added.cluster_map.member("vpn-4").weight == 2
    assert "raftstore run --node vpn-4" in added.next_steps
    removed = await manage.remove_member(manage.Cluster(nodes.path), "vpn-3", lost=True)
    assert removed.sessions_left == 3
    assert removed.cluster_map == nodes.maps[-1]
    assert manage.Cluster(nodes.path).config.node_ids == removed.cluster_map.node_ids == ("vpn-1", "vpn-2", "vpn-4")


async def test_a_refusal_is_a_raftstore_error_and_changes_nothing(nodes):
    cluster = manage.Cluster(nodes.path)
    with pytest.raises(manage.RefusedError, match="vpn-2 is still running") as raised:
        await manage.remove_member(cluster, "vpn-2", lost=True)
    assert isinstance(raised.value, RaftstoreError)
    with pytest.raises(InvalidArgument, match="Write HOST:PORT"):
        await manage.add_member(cluster, "vpn-4", "no port")
    with pytest.raises(InvalidArgument, match="Write HOST:PORT"):
        await manage.update_member(cluster, "vpn-2", address="no port")
    assert nodes.maps == [first_map()]


async def test_changed_settings_are_read_back(nodes):
    cluster = manage.Cluster(nodes.path)
    await manage.change_settings(cluster, {"sessions.sessions_max": 500})
    assert manage.settings_of(await manage.read_cluster_map(cluster))["sessions.sessions_max"] == 500


async def test_a_wireguard_client_is_added_and_removed(nodes):
    table = '[wireguard]\naddress = "198.51.100.10"\nclients = ["10.0.0.8/29"]\nnetworks = ["10.0.0.0/24"]\n'
    nodes.path.write_text(nodes.path.read_text() + table)
    (nodes.path.parent / "server.key").write_text(new_key() + "\n")
    cluster = manage.Cluster(nodes.path)
    added = await manage.add_wireguard_client(cluster, "carol")
    assert "PrivateKey" in added.configuration
    [listed] = await manage.list_wireguard_clients(cluster)
    assert (listed.client, listed.public_key, listed.gateway) == ("carol", added.public_key, None)
    await manage.remove_wireguard_client(cluster, "carol")
    assert await manage.list_wireguard_clients(cluster) == []


async def test_a_removal_does_not_wait_forever_for_another_drain(nodes, monkeypatch):
    async def refuse(**_):
        raise Rejected(Reason.NODE_DRAINING)

    monkeypatch.setattr(nodes.nodes["vpn-3"], "drain", refuse)
    monkeypatch.setattr("raftstore.manage.maintenance.OTHER_DRAIN_MAX_S", 0.3)
    with pytest.raises(Rejected, match="NODE_DRAINING"):
        await manage.remove_member(manage.Cluster(nodes.path), "vpn-3")
    assert "vpn-3" in nodes.maps[-1].node_ids


async def test_a_change_gives_up_if_the_leader_keeps_changing_seats(nodes, monkeypatch):
    async def be_faster(_wanted):
        nodes.maps.append(nodes.maps[-1]._replace(version=nodes.maps[-1].version + 1))
        raise Unavailable(Reason.CHANGE_REFUSED, "somebody else was faster")

    monkeypatch.setattr(nodes.nodes["vpn-1"], "change_map", be_faster)
    with pytest.raises(Unavailable, match="somebody else was faster"):
        await manage.update_member(manage.Cluster(nodes.path), "vpn-2", weight=3)
    assert len(nodes.maps) > 2
