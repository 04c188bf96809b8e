"""Three gateways, each a `raftstore run` in a network namespace. `status` reports what they lack before a failover."""

import io

import pytest

from jepsen_like.tunnel.user import why_no_laboratory
from raftstore import OutcomeUnknown, RaftstoreError, Unavailable, __version__, manage
from raftstore.manage import Cause
from raftstore.manage.views import answers
from raftstore.manage.wireguard.clients import change_table
from raftstore.testing.network import Site
from raftstore.testing.waiting import until
from raftstore.wireguard.clients.entry import CLIENTS
from raftstore.wireguard.clients.keys import new_key, public_key
from tests.support.effort import BUSY_TIMING
from tests.wireguard.remote import some_key

pytestmark = pytest.mark.real_clock

WAIT_S = 90


async def until_health(cluster, condition):
    async def fitting():
        health = await manage.check_health(cluster)
        return health if condition(health) else None

    return await until(fitting, within_s=WAIT_S, poll_s=0.2, forgiven=(RaftstoreError,))


async def set_entry(client, name, value):
    """The node may have no leader for a moment, because the test has just killed that."""

    async def is_set():
        await change_table(client, lambda _: {name: value})
        return True

    await until(is_set, within_s=WAIT_S, poll_s=0.2, forgiven=(Unavailable, OutcomeUnknown))


def reported_by(health, key):
    """Return what the nodes report under this key of their status, unless it is empty."""
    return {name: status[key] for name, status in answers(health.views).items() if status.get(key)}


def holders(health):
    return list(reported_by(health, "address"))


async def test_a_different_key_a_refused_client_and_a_lost_file_show_until_they_are_fixed(monkeypatch):
    if why := why_no_laboratory():
        pytest.skip(why)
    monkeypatch.setattr("raftstore.testing.processes.READY_WAIT_S", WAIT_S)
    async with Site(BUSY_TIMING, mode="floating") as site:
        cluster = manage.Cluster(site.directory / "cluster.conf", timeout_s=WAIT_S)
        await manage.add_wireguard_client(cluster, "alice")
        health = await until_health(cluster, lambda health: not health.causes and holders(health))
        assert {view["release"] for view in health.views.values()} == {__version__}
        odd, other = sorted(site.clients.keys() - set(holders(health)))

        # A standby gets a different key.
        other_key = new_key()
        (site.directory / "other.key").write_text(other_key)
        text = cluster.config_path.read_text().replace("[wireguard]", '[wireguard]\nkey = "other.key"')
        (site.directory / "other.conf").write_text(text)
        odd_desk = manage.Cluster(site.directory / "other.conf", timeout_s=WAIT_S)
        with pytest.raises(manage.RefusedError, match="is not the gateways' key"):
            await manage.import_wireguard_clients(
                odd_desk, io.BytesIO(f"[Interface]\n[Peer]\nPublicKey = {some_key()}\n".encode())
            )
        site.kill(odd)
        site.start(odd, config=odd_desk.config_path)
        health = await until_health(
            cluster,
            lambda health: (
                reported_by(health, "fitness").get(odd) == "unable" and len(reported_by(health, "differs_in")) == 3
            ),
        )
        assert health.verdict.condition == 6 and f"{odd} has {public_key(other_key)}" in health.verdict.sentence
        assert all(names == ["public_key"] for names in reported_by(health, "differs_in").values())
        with pytest.raises(manage.RefusedError, match="is not the gateways' key"):
            await manage.add_wireguard_client(odd_desk, "bob")

        # Now the clients expect that key, so the holder can serve none of them.
        await manage.remove_wireguard_client(cluster, "alice")
        await manage.add_wireguard_client(odd_desk, "bob")
        await until_health(cluster, lambda health: holders(health) == [odd])
        await manage.remove_wireguard_client(cluster, "bob")
        site.kill(odd)
        site.start(odd)

        await set_entry(site.clients[other], CLIENTS + "damaged", b"{}")
        key_file = site.directory / "server.key"
        await until_health(cluster, lambda health: health.causes == [Cause.CLIENTS_REFUSED])
        hidden = key_file.rename(site.directory / "hidden.key")
        await set_entry(site.clients[other], CLIENTS + "damaged", None)
        health = await until_health(cluster, lambda health: health.causes == [Cause.DOCTOR_OBJECTS])
        assert health.verdict.condition == 6 and "server.key: No such file" in health.verdict.sentence
        hidden.rename(key_file)
        await until_health(cluster, lambda health: not health.causes)
        # The virtual IP has moved twice, and no gateway has mistaken another for an address conflict.
        assert not [node_id for node_id in site.node_ids if "claims the virtual IP" in site.log(node_id)]


async def test_after_a_rotation_the_first_restarted_gateway_serves_the_clients(monkeypatch):
    """This covers `shared` mode. tests/systemd has a rotation in `floating` mode."""
    if why := why_no_laboratory():
        pytest.skip(why)
    monkeypatch.setattr("raftstore.testing.processes.READY_WAIT_S", WAIT_S)

    def serving(health):
        return [name for name, counts in reported_by(health, "client_counts").items() if counts["never_seen"]]

    async with Site(BUSY_TIMING) as site:
        cluster = manage.Cluster(site.directory / "cluster.conf", timeout_s=WAIT_S)
        await manage.add_wireguard_client(cluster, "alice", preshared_key=True)
        [former] = serving(await until_health(cluster, serving))
        first, second = sorted(site.clients.keys() - {former})

        assert list((await manage.rotate_wireguard_key(cluster)).gateways) == list(site.node_ids)
        await until_health(cluster, lambda health: Cause.NO_GATEWAY_FIT in health.causes and not serving(health))
        site.kill(first)
        site.start(first)
        await until_health(cluster, lambda health: serving(health) == [first])
        assert (await manage.rotate_wireguard_key(cluster)).gateways.keys() == {former, second}
