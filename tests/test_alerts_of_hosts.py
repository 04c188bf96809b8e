"""The packaged alerts and the manual's queries work on what nodes with hosts and workers really export.

Each case repeats some calls between scrapes. Prometheus is told that the scrapes are a minute apart.
"""

import asyncio
import re
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from raftstore import OutcomeUnknown, Reason, Unavailable, WorkerHost
from raftstore.metrics import NodeCollector
from raftstore.node.http.metrics import ApiMetrics
from raftstore.testing.waiting import until
from tests.node.handles.bare_worker import bare
from tests.node.handles.rig import address, both_hosts, lose_all, paused, refusal_of, servers, socket_of
from tests.support.prometheus import Recording

pytestmark = pytest.mark.usefixtures("without_tls")

MANUAL = Path(__file__).parent.parent / "docs/operate/monitor.md"
MINUTES = 8  # Most rules wait for five.
NOT_OF_THIS_MACHINE = 'alertname!~"RaftstoreDiskFillsUp|RaftstoreSlowSyncs|RaftstoreSlowOperations"'


class Prometheus(Recording):
    """Scrapes the API of a node with workers, and the program's own registry otherwise."""

    def __init__(self, directory, all_servers, also=()):
        super().__init__(directory, interval_s=60, also=also)
        self._servers = all_servers

    def scrape_all(self):
        self.scrape({server.id: page_of(server) for server in self._servers})

    async def watch(self, each_minute, minutes=MINUTES):
        self.scrape_all()
        for _ in range(minutes):
            await each_minute()
            self.scrape_all()

    def assert_alerts(self, *names):
        self.assert_raised(names, only=NOT_OF_THIS_MACHINE)


def page_of(server):
    if isinstance(server.host, WorkerHost):
        return ApiMetrics(server.node.status).page().decode()
    registry = CollectorRegistry()
    registry.register(NodeCollector(server.node))
    return generate_latest(registry).decode()


async def roam(first, second):
    """Do what clients do all day."""
    await first.login()
    await first.reconnect(counter=1)
    await second.reconnect(counter=2)
    await (await first.login()).close()
    await (await second.reconnect(counter=1)).logout()
    await refusal_of(first.host.get("nobody"))


@both_hosts
async def test_ordinary_clients_raise_no_alert(tmp_path, is_worker):
    async with servers(is_worker=is_worker) as three:
        prometheus = Prometheus(tmp_path, three)
        await prometheus.watch(lambda: roam(*three[1:]), minutes=12)
    prometheus.assert_alerts()


@both_hosts
async def test_logins_that_look_for_a_free_id_raise_no_alert(tmp_path, is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        await server.login()

        async def find_the_id_in_use():
            for _ in range(90):
                assert await refusal_of(server.login(replace=False)) is Reason.SESSION_EXISTS

        prometheus = Prometheus(tmp_path, [server])
        await prometheus.watch(find_the_id_in_use, minutes=11)
    prometheus.assert_alerts()


@both_hosts
async def test_replays_raise_their_alert(tmp_path, is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        await server.login()
        await server.reconnect(counter=1)

        async def replay():
            for _ in range(20):
                assert await refusal_of(server.reconnect(counter=1)) is Reason.REPLAY_DETECTED

        prometheus = Prometheus(tmp_path, [server])
        await prometheus.watch(replay)
    prometheus.assert_alerts("RaftstoreReplay")


async def test_replays_that_reach_the_log_raise_the_same_alert(tmp_path):
    async with servers(1) as (server,):
        session = await server.node.create("alice", binding=address())
        session = await server.node.reattach(
            "alice", expected_version=session.state_version, binding=address(), nonce=1
        )

        async def replay():
            for _ in range(20):
                call = server.node.reattach("alice", expected_version=session.state_version, binding=address(), nonce=1)
                assert await refusal_of(call) is Reason.REPLAY_DETECTED

        prometheus = Prometheus(tmp_path, [server])
        await prometheus.watch(replay)
    prometheus.assert_alerts("RaftstoreReplay")


@both_hosts
async def test_refused_reads_raise_an_alert(tmp_path, is_worker):
    """A returning client starts with a `get`, so it never gets as far as an operation."""
    async with servers(is_worker=is_worker) as (server, *_):
        server.node.isolate(set(server.node.config.node_ids))

        async def read():
            calls = (server.host.get("alice", timeout_ms=100) for _ in range(150))
            assert {type(one) for one in await asyncio.gather(*calls, return_exceptions=True)} == {Unavailable}

        prometheus = Prometheus(tmp_path, [server])
        await prometheus.watch(read)
        server.node.isolate(set())
    prometheus.assert_raised(["NO_QUORUM"], by="reason", only='alertname="RaftstoreCallersRefused"')


async def test_calls_that_time_out_before_any_operation_raise_an_alert(tmp_path):
    async with servers(1) as (server,):

        async def log_in(name):
            with pytest.raises(OutcomeUnknown):
                await server.login(name, timeout_ms=10)

        async def time_out():
            with paused(server.node):
                await asyncio.gather(*(log_in(f"user{number}") for number in range(20)))

        prometheus = Prometheus(tmp_path, [server])
        await prometheus.watch(time_out)
    prometheus.assert_raised(["vpn-1"], by="instance", only='alertname="RaftstoreOperationsTooLate"')


@pytest.mark.parametrize(("minutes", "alerts"), [(1, []), (12, ["RaftstoreSlowCalls"])])
async def test_only_lasting_slow_calls_raise_an_alert(tmp_path, minutes, alerts):
    """The operations themselves are quick, and none is pending while a call waits."""

    async def release_slowly(_handle):
        await asyncio.sleep(2.5)

    async with servers(1, on_release=release_slowly) as (server,):
        await server.login()
        prometheus = Prometheus(tmp_path, [server])
        await prometheus.watch(server.login, minutes)
    prometheus.hold((13 - minutes) * 60)
    prometheus.assert_alerts(*alerts)


@both_hosts
async def test_handles_that_a_stalled_node_ends_page(tmp_path, is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        handle = await server.login()
        prometheus = Prometheus(tmp_path, [server])
        prometheus.scrape_all()
        server.node._call(lambda _: lose_all(server))
        await handle.wait_ended()
        await until(lambda: not server.node.status()["sessions_unserved"])
        prometheus.scrape_all()
    prometheus.hold(MINUTES * 60)
    prometheus.assert_alerts("RaftstoreSessionsFenced")


async def test_a_worker_that_dies_beside_another_raises_an_alert(tmp_path):
    async with servers(1, is_worker=True) as (server,):
        prometheus = Prometheus(tmp_path, [server])
        async with bare(server.node) as doomed:
            await doomed.login()
            prometheus.scrape_all()
        await until(lambda: server.node.status()["counters"]["workers_lost"])
        await until(lambda: not server.node.status()["sessions_unserved"])
        prometheus.scrape_all()
    prometheus.hold(MINUTES * 60)
    prometheus.assert_alerts("RaftstoreWorkerLost")


async def test_a_worker_that_stops_gracefully_raises_no_alert(tmp_path):
    async with servers(1, is_worker=True) as (server,):

        async def reload():
            async with WorkerHost(socket_of(server.node)) as worker:
                await worker.login("alice", binding=address())
            await until(lambda: not server.node.status()["sessions_unserved"])

        prometheus = Prometheus(tmp_path, [server])
        await prometheus.watch(reload)
    prometheus.assert_alerts()


@pytest.mark.parametrize(("stopped", "alert"), [(1, "RaftstoreSilent"), (3, "RaftstoreNoNodeAnswers")])
async def test_a_stopped_node_raises_an_alert_although_its_program_responds(tmp_path, stopped, alert):
    async with servers() as three:
        prometheus = Prometheus(tmp_path, three)
        prometheus.scrape_all()
        await asyncio.gather(*(server.node.stop() for server in three[:stopped]))
        prometheus.scrape_all()
    prometheus.hold(120)
    prometheus.assert_raised([alert], only=f'alertname="{alert}"')


async def test_each_query_in_the_manual_has_a_result(tmp_path):
    [block] = re.findall(r"```promql\n(.*?)```", MANUAL.read_text(), re.DOTALL)
    queries = [re.sub(r"#.*\n", "", paragraph) for paragraph in block.split("\n\n")]
    async with servers() as three:
        first, second, _ = three

        async def serve():
            await roam(first, second)
            await first.login()
            await first.reconnect(counter=1)
            await refusal_of(first.reconnect(counter=1))

        prometheus = Prometheus(tmp_path, three, also=re.findall(r"raftstore_\w+", block))
        await prometheus.watch(serve, minutes=3)
    expected = [
        ("call", ["login", "get", "reconnect"]),
        ("call,outcome", ["get SESSION_NOT_FOUND", "reconnect REPLAY_DETECTED"]),
        ("reason", ["REPLACED", "MOVED", "NEW_LOGIN", "DETACHED", "LOGOUT"]),
        ("instance", [first.id]),
    ]
    assert len(queries) == 5
    for query, (by, wanted) in zip(queries[:1] + queries[2:], expected, strict=True):
        prometheus.assert_selects(f"({query}) > 0", wanted, by=by)
    prometheus.assert_selects(f"({queries[1]}) >= 0", ["raftstore"], by="job")
