"""Clients roam between new nodes and those of the last release, as they do during a rolling upgrade."""

import asyncio
import itertools

import pytest

from raftstore import Binding, Rejected, WorkerHost
from raftstore.protocol.ops import NUMBER_MAX
from tests.released import audit_files
from tests.released.cluster import Cluster
from tests.released.trees import PRESENT

WIFI = Binding("t1", "udp", "198.51.100.7:51820")
MOBILE = Binding("t2", "udp", "203.0.113.9:4500")
UNFINISHED = b"unfinished"  # A handle with this value leaves a last value.
LAST_VALUE = b"finished"


async def leave_last_value(handle):
    return LAST_VALUE if handle.value == UNFINISHED else None


def worker_at(cluster, node_id):
    return WorkerHost(f"{cluster.directory}/run/{node_id}.sock", on_release=leave_last_value, release_veto=True)


async def reconnect(host, session_id, counter):
    return await host.reconnect(await host.get(session_id), binding=MOBILE, counter=counter)


def check_moved(previous, handle, value):
    assert not previous and previous.reason == "MOVED"
    assert handle and (handle.value, handle.binding) == (value, MOBILE)
    assert handle.session.owner != previous.session.owner
    assert handle.epoch > previous.epoch


async def check_reconnect(source, target, session_id):
    previous = await source.login(session_id, binding=WIFI, value=b"key")
    handle = await reconnect(target, session_id, 1)
    check_moved(previous, handle, b"key")
    return handle


async def check_last_value(source, target, session_id):
    previous = await source.login(session_id, binding=WIFI, value=UNFINISHED)
    handle = await reconnect(target, session_id, 1)
    check_moved(previous, handle, LAST_VALUE)
    return handle


async def check_replacing_login(source, target, session_id):
    previous = await source.login(session_id, binding=WIFI, value=b"key")
    handle = await target.login(session_id, binding=MOBILE, value=b"next key")
    check_moved(previous, handle, b"next key")
    with pytest.raises(Rejected) as refusal:
        await source.reconnect(previous.session, binding=WIFI, counter=1)
    assert refusal.value.reason == "SESSION_TERMINATED"
    return handle


async def check_replay(source, target, session_id):
    """The counter that one version has spent is refused by the other, and the next one takes the client back."""
    previous = await check_reconnect(source, target, session_id)
    with pytest.raises(Rejected) as refusal:
        await reconnect(source, session_id, 1)
    assert refusal.value.reason == "REPLAY_DETECTED"
    await previous.save(b"still served")
    handle = await reconnect(source, session_id, 2)
    check_moved(previous, handle, b"still served")
    return handle


async def roam(cluster, source_id, target_id, leader_id):
    async with worker_at(cluster, source_id) as source, worker_at(cluster, target_id) as target:
        for check in (check_reconnect, check_last_value, check_replacing_login, check_replay):
            handle = await check(source, target, f"{check.__name__}-{source_id}-to-{target_id}-under-{leader_id}")
            await handle.logout()  # It raises if the handle has ended meanwhile.


@pytest.mark.parametrize("third", ["released", "new"])
def test_clients_roam_both_ways(third, last_release):
    """Clients move between a released vpn-1 and a new vpn-2, while each of the three nodes leads in turn."""
    with Cluster(last_release) as cluster:
        cluster.begin(last_release)
        for node_id in ["vpn-2", "vpn-3"] if third == "new" else ["vpn-2"]:
            cluster.stop(node_id)
            cluster.start(PRESENT, node_id)
            cluster.wait_ready(*cluster.ids)

        for leader_id in cluster.ids:
            cluster.make_leader(leader_id)
            for source_id, target_id in itertools.permutations(["vpn-1", "vpn-2"]):
                asyncio.run(roam(cluster, source_id, target_id, leader_id))

        first, *others = (api.sessions() for api in cluster.api.values())
        assert first and others == [first, first]
        cluster.stop(*cluster.ids)
        for tree in (last_release, PRESENT):
            audit_files.verify(cluster, tree)


async def roam_with_each_proof(cluster):
    """The request for a hand-over says which spent proofs its node saw, and both versions must read that alike."""
    proofs = [{"token": b"first"}, {"counter": 1}, {"counter": 2}, {"counter": NUMBER_MAX - 1}, {"counter": NUMBER_MAX}]
    async with worker_at(cluster, "vpn-1") as released, worker_at(cluster, "vpn-2") as new:
        for session_id, hosts in (("alice", (released, new)), ("bob", (new, released))):
            holder, asker = hosts
            previous = await holder.login(session_id, binding=WIFI, value=b"key")
            for proof in (*proofs, {"token": b"second"}, {"token": b"third"}):
                handle = await asker.reconnect(await asker.get(session_id), binding=MOBILE, **proof)
                check_moved(previous, handle, b"key")
                with pytest.raises(Rejected, match="REPLAY_DETECTED"):
                    await holder.reconnect(await holder.get(session_id), binding=WIFI, **proof)
                previous, holder, asker = handle, asker, holder


async def race_for_many(cluster):
    async def race(session_id, owner, proofs):
        session = (await owner.login(session_id, binding=WIFI)).session
        calls = (host.reconnect(session, binding=MOBILE, **proof) for host, proof in zip(hosts, proofs, strict=True))
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        errors = [one for one in outcomes if isinstance(one, Exception)]
        assert all(error.reason in ("OWNERSHIP_CONFLICT", "REPLAY_DETECTED") for error in errors)
        assert sum(one.is_live for one in outcomes if one not in errors) == 1

    async with worker_at(cluster, "vpn-1") as released, worker_at(cluster, "vpn-2") as new:
        hosts = (released, new)
        pairs = [({"counter": 1}, {"counter": 2}), ({"token": b"first"}, {"token": b"second"})]
        for number, (owner, proofs, _) in enumerate(itertools.product(hosts, pairs, range(10))):
            await race(f"racer-{number}", owner, proofs)


def test_a_released_node_and_a_new_one_accept_each_others_requests(last_release):
    with Cluster(last_release) as cluster:
        cluster.begin(last_release)
        cluster.stop("vpn-2")
        cluster.start(PRESENT, "vpn-2")
        cluster.wait_ready(*cluster.ids)
        asyncio.run(roam_with_each_proof(cluster))
        asyncio.run(race_for_many(cluster))
