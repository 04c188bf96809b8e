"""The metrics show each call of a host or a worker, and why each handle has ended."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from prometheus_client.parser import text_string_to_metric_families

from raftstore import BlockingSessionHost, OutcomeUnknown, Reason, blocking_local_cluster
from raftstore.node.http.metrics import ApiMetrics
from raftstore.testing.waiting import until
from tests.node.handles.rig import CALM, address, both_hosts, lose_all, paused, refusal_of, servers

pytestmark = pytest.mark.usefixtures("without_tls")


def series(node, name, *labels):
    """Return the values of a metric, by the values of these labels with spaces between them."""
    families = text_string_to_metric_families(ApiMetrics(node.status).page().decode())
    samples = [sample for family in families for sample in family.samples if sample.name == name]
    return {" ".join(sample.labels[label] for label in labels): sample.value for sample in samples}


def calls(node):
    return series(node, "raftstore_host_call_seconds_count", "call", "outcome")


def ends(node):
    return series(node, "raftstore_handles_ended_total", "reason")


@both_hosts
async def test_each_call_is_counted_once_under_its_outcome(is_worker):
    async with servers(is_worker=is_worker) as (follower, _, leader):
        for server, name in ((follower, "alice"), (leader, "bob")):
            assert calls(server.node) == {}
            await server.login(name)
            await refusal_of(server.login(name, replace=False))
            await refusal_of(server.host.get("nobody"))
            handle = await server.reconnect(name, counter=1)
            await refusal_of(server.reconnect(name, counter=1))
            await handle.logout()
            await refusal_of(server.host.get(name))
            expected = {
                "login ok": 1,
                "login SESSION_EXISTS": 1,
                "get ok": 2,
                "get SESSION_NOT_FOUND": 1,
                "get SESSION_TERMINATED": 1,
                "reconnect ok": 1,
                "reconnect REPLAY_DETECTED": 1,
            }
            assert calls(server.node) == expected
            assert calls(server.node) == expected  # A scrape is not a call.


def test_no_call_is_lost_among_threads():
    with blocking_local_cluster(1, timing=CALM) as nodes, ThreadPoolExecutor(4) as threads:
        node = nodes["vpn-1"]
        host = BlockingSessionHost(node)

        def serve(name):
            host.login(name, binding=address())
            for _ in range(20):
                host.get(name)
            node.status()

        list(threads.map(serve, "abcdefgh"))
        assert calls(node) == {"login ok": 8, "get ok": 160}


@both_hosts
async def test_a_reconnect_that_waits_for_a_lease_is_in_a_bucket_of_seconds(is_worker):
    """The cluster itself forbids a failover before the lease of ten seconds has ended."""
    async with servers(is_worker=is_worker) as (owner, _, leader):
        await owner.login()
        owner.node.isolate(set(owner.node.config.node_ids))
        await leader.reconnect(counter=1)
        buckets = series(leader.node, "raftstore_host_call_seconds_bucket", "call", "outcome", "le")
        assert (buckets["reconnect ok 2.0"], buckets["reconnect ok 60.0"]) == (0, 1)
        owner.node.isolate(set())


async def test_a_call_that_a_blocked_node_never_answers_is_counted():
    async with servers(1) as (server,):
        with paused(server.node):
            with pytest.raises(OutcomeUnknown):
                await server.login(timeout_ms=100)
            call = asyncio.create_task(server.login("bob"))
            await asyncio.sleep(0)
            call.cancel()
            await asyncio.wait([call])
        assert calls(server.node) == {"login unknown": 1, "login cancelled": 1}


@both_hosts
async def test_each_handle_is_counted_once_under_its_reason(is_worker):
    async with servers(is_worker=is_worker) as (server, other, _):
        await server.login()
        await server.login()
        await server.reconnect(counter=1)
        await other.reconnect(counter=2)
        await (await server.login("bob")).close()
        await (await server.login("carol")).logout()
        await server.login("dave", ttl_ms=1_000)
        await until(lambda: "TTL_EXPIRED" in ends(server.node))
        await server.login("erin")
        server.node._call(lambda _: lose_all(server))
        await until(lambda: "LOOP_STALLED" in ends(server.node))
        reasons = ("NEW_LOGIN", "REPLACED", "MOVED", "DETACHED", "LOGOUT", "TTL_EXPIRED", "LOOP_STALLED")
        assert ends(server.node) == dict.fromkeys(reasons, 1)


async def test_the_reasons_of_a_program_share_one_label():
    async with servers(1) as (server,):
        for reason in ("QUOTA", "UNPAID", Reason.OVERLOADED.value):
            handle = await server.login()
            await server.node.detach("alice", expected_version=handle.session.state_version, reason=reason)
            assert handle.reason == reason
        assert ends(server.node) == {"other": 3}
