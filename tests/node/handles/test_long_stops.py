"""A stop or a drain goes on while its releases make progress, and strands nobody meanwhile.

The hosts are blocking ones, because those run their callbacks one by one. All times are those of the virtual clock.
"""

import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

from raftstore import (
    BlockingSessionHost,
    BlockingWorkerHost,
    InvalidArgument,
    RaftstoreError,
    SessionState,
    blocking_local_cluster,
)
from raftstore.testing.waiting import wait_until
from tests.node.handles.rig import CALM, PATIENCE_MS, address, both_hosts, socket_of

CLIENTS = 100
RELEASE_S = 0.1  # Together they take longer than any fixed limit of a stop.
NAMES = [f"user-{number:03}" for number in range(CLIENTS)]  # A stop releases them in this order.

pytestmark = pytest.mark.usefixtures("without_tls")
all_stops = pytest.mark.parametrize(
    ("is_worker", "stops"),
    [(False, "node"), (True, "node"), (True, "host")],
    ids=["embedded", "workers' node", "worker"],
)


class Site:
    """A node whose host has all clients, and the host of another node."""

    def __init__(self, nodes, stack, is_worker, options):
        self.node, self.other_node, _ = nodes.values()
        self.released = []
        self.release_s = RELEASE_S
        self.slow_name = None  # Its callback takes slightly too long.
        self.may_return = threading.Event()
        self.other = BlockingSessionHost(self.other_node)
        options = {"release_veto": True} | options
        if is_worker:
            self.host = stack.enter_context(
                BlockingWorkerHost(socket_of(self.node), on_release=self._on_release, **options)
            )
        else:
            self.host = BlockingSessionHost(self.node, on_release=self._on_release, **options)
        stack.callback(self.may_return.set)
        self.threads = stack.enter_context(ThreadPoolExecutor(20))
        self.handles = {name: self.host.login(name, binding=address(), value=b"first") for name in NAMES}

    def _on_release(self, handle):
        self.may_return.wait(3.3 if handle.session_id == self.slow_name else self.release_s)
        self.released.append(handle.session_id)
        return b"last"

    def begin_stop(self, stops):
        """Return the future of a stop that has released its first sessions."""
        stopping = self.threads.submit(getattr(self, stops).stop)
        wait_until(lambda: len(self.released) >= 5)
        return stopping

    def roam(self, name):
        session = self.other.get(name)
        return self.other.reconnect(session, binding=address(), counter=1, timeout_ms=PATIENCE_MS)

    def last_values(self):
        return sum(self.other_node.get(name).value == b"last" for name in NAMES)


@contextmanager
def site_with(is_worker, timing=CALM, **options):
    with blocking_local_cluster(3, timing=timing) as nodes, ExitStack() as stack:
        yield Site(nodes, stack, is_worker, options)


def seconds_of(call):
    begun_s = time.monotonic()
    call()
    return time.monotonic() - begun_s


def messages(caplog, level):
    return [record.getMessage() for record in caplog.records if record.levelno >= level]


@all_stops
def test_a_stop_saves_every_last_value(is_worker, stops, caplog):
    with site_with(is_worker) as site:
        getattr(site, stops).stop()
        assert sorted(site.released) == NAMES and "may have lost" not in caplog.text
        wait_until(lambda: site.last_values() == CLIENTS)


@both_hosts
def test_a_drain_saves_every_last_value(is_worker):
    with site_with(is_worker) as site:
        assert site.node.drain()["moved"] == CLIENTS
        assert sorted(site.released) == NAMES and site.last_values() == CLIENTS


@both_hosts
def test_a_drain_serves_each_client_until_shortly_before_its_release(is_worker):
    with site_with(is_worker) as site:
        draining = site.threads.submit(site.node.drain)
        wait_until(lambda: len(site.released) >= 20)
        assert sum(map(bool, site.handles.values())) >= CLIENTS - 40
        draining.result()


def test_a_stop_calls_a_low_level_callback_for_every_session():
    released = []
    with blocking_local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        node.on_release(lambda session: (time.sleep(RELEASE_S), released.append(session.session_id)))
        for name in NAMES:
            node.create(name, binding=address())
    assert released == NAMES


@pytest.mark.parametrize("leaves_by", ["drain", "stop"])
def test_a_callback_that_empties_its_node_does_not_block_the_releases(leaves_by):
    with site_with(is_worker=False) as site:
        site.node._node._runtime.dispatcher.notify(getattr(site.node, leaves_by))
        wait_until(lambda: len(site.released) == CLIENTS, within_s=2 * CLIENTS * RELEASE_S)


@both_hosts
def test_the_handles_of_a_failed_node_are_all_released(is_worker):
    with site_with(is_worker) as site:
        site.node._node._runtime.fail_soon("INTERNAL_ERROR", "made up")
        site.node.wait_failed()
        site.node.stop()
        wait_until(lambda: len(site.released) == CLIENTS)


@all_stops
def test_an_ordinary_stop_logs_a_summary(is_worker, stops, caplog):
    with site_with(is_worker) as site, caplog.at_level(logging.INFO):
        caplog.clear()
        getattr(site, stops).stop()
        wait_until(lambda: any(f"released {CLIENTS} sessions in" in line for line in messages(caplog, logging.INFO)))
        time.sleep(1)
        assert len(messages(caplog, logging.INFO)) < 25


@both_hosts
def test_the_drain_of_a_stop_logs_a_summary(is_worker, caplog):
    with site_with(is_worker) as site, caplog.at_level(logging.INFO):
        caplog.clear()
        site.node.stop(drain=True)
        lines = [line for line in messages(caplog, logging.INFO) if line.startswith(site.node.node_id)]
        assert len(lines) < 25, lines
        assert any(f"moved {CLIENTS} sessions" in line for line in lines)


@all_stops
def test_a_stop_that_runs_out_of_time_says_how_many_it_skipped(is_worker, stops, caplog):
    with site_with(is_worker) as site:
        assert seconds_of(lambda: getattr(site, stops).stop(release_timeout_ms=1_000)) < 7
        line = wait_until(lambda: next((one for one in messages(caplog, logging.WARNING) if "skipped" in one), None))
        skipped, released = (int(word) for word in line.split(", because")[0].split() if word.isdigit())
        assert "release_timeout_ms" in line and skipped + released == CLIENTS
        assert 0 < released <= site.last_values() < CLIENTS


def test_a_stop_that_runs_out_of_time_names_its_limit_although_a_worker_releases_the_rest(caplog):
    with site_with(is_worker=True) as site, caplog.at_level(logging.INFO):
        stopping = site.threads.submit(site.node.stop, release_timeout_ms=1_000)
        wait_until(lambda: not site.handles[NAMES[-1]])
        site.release_s = 0
        stopping.result()
        assert sorted(site.released) == NAMES
        assert any("raise release_timeout_ms" in line for line in messages(caplog, logging.WARNING)), caplog.text


@pytest.mark.parametrize(
    ("limit_ms", "timing"), [(1_000, CALM), (None, CALM), (None, {})], ids=["limit", "no progress", "hung up"]
)
def test_a_worker_warns_if_its_node_has_not_read_the_last_values(limit_ms, timing, caplog):
    with site_with(is_worker=True, timing=timing) as site:
        site.release_s = 0
        is_stalled, has_stopped = threading.Event(), threading.Event()
        site.node._node._runtime.post(lambda: (is_stalled.set(), has_stopped.wait(PATIENCE_MS / 1_000)))
        wait_until(is_stalled.is_set)
        site.host.stop(release_timeout_ms=limit_ms)
        has_stopped.set()
        assert sorted(site.released) == NAMES
        assert any("its node has not answered" in line for line in messages(caplog, logging.WARNING)), caplog.text


@both_hosts
def test_the_limit_does_not_cover_the_drain(is_worker):
    with site_with(is_worker) as site:
        site.node.stop(drain=True, release_timeout_ms=1_000)
        assert site.last_values() == CLIENTS


@all_stops
def test_a_wrong_limit_stops_nothing(is_worker, stops):
    with site_with(is_worker) as site:
        with pytest.raises(InvalidArgument, match="release_timeout_ms"):
            getattr(site, stops).stop(release_timeout_ms=2.5)
        assert site.host.is_ready and all(site.handles.values())


@all_stops
def test_a_hanging_callback_holds_a_stop_only_until_its_limit(is_worker, stops, caplog):
    with site_with(is_worker) as site:
        site.release_s = PATIENCE_MS / 1_000
        took_s = seconds_of(lambda: getattr(site, stops).stop(release_timeout_ms=10_000))
        assert 10 <= took_s < (12 if stops == "host" else 18.5)  # That includes the wait for the callback's thread.
        wait_until(lambda: any(f"skipped {CLIENTS} releases" in line for line in messages(caplog, logging.WARNING)))


@all_stops
def test_a_hand_over_goes_first(is_worker, stops):
    with site_with(is_worker) as site:
        stopping = site.begin_stop(stops)
        assert site.roam(NAMES[-1]).value == b"last"
        assert len(site.released) < CLIENTS / 2 and not site.handles[NAMES[-1]]
        stopping.result()
        assert sorted(site.released) == NAMES


@all_stops
def test_a_released_client_reconnects_elsewhere_at_once(is_worker, stops):
    with site_with(is_worker) as site:
        stopping = site.begin_stop(stops)
        assert site.roam(site.released[0]).value == b"last"
        assert len(site.released) < CLIENTS / 4
        stopping.result()
        assert sorted(site.released) == NAMES


@all_stops
def test_sessions_are_renewed_until_their_release(is_worker, stops):
    with site_with(is_worker, keep_alive=True, ttl_ms=4_000) as site:
        stopping = site.begin_stop(stops)
        wait_until(lambda: len(site.released) >= 70)
        assert site.other_node.get(NAMES[-1]).state is SessionState.ATTACHED
        stopping.result()


@both_hosts
def test_a_released_session_is_renewed_until_its_node_has_left(is_worker):
    """No other node can take it over before that."""
    with site_with(is_worker, keep_alive=True, ttl_ms=4_000) as site:
        site.node.stop()
        assert site.roam(NAMES[0]).value == b"last"


@all_stops
def test_a_stop_serves_each_client_until_shortly_before_its_release(is_worker, stops):
    with site_with(is_worker) as site:
        stopping = site.begin_stop(stops)
        assert sum(map(bool, site.handles.values())) >= CLIENTS - 25
        stopping.result()


@all_stops
def test_one_slow_callback_costs_a_stop_no_value(is_worker, stops):
    with site_with(is_worker, release_veto=False) as site:
        site.release_s = 0
        site.slow_name = NAMES[20]
        getattr(site, stops).stop()
        wait_until(lambda: site.last_values() == CLIENTS)


def test_a_callback_that_never_started_counts_as_skipped_without_a_veto(caplog):
    with site_with(is_worker=False, release_veto=False) as site:
        site.release_s = 0
        site.slow_name = NAMES[20]
        site.node.drain()
        wait_until(lambda: site.slow_name in site.released)  # It has started, and may outlast the drain.
        (line,) = [line for line in messages(caplog, logging.WARNING) if "skipped" in line]
        assert f"skipped {CLIENTS - len(site.released)} releases" in line


@both_hosts
def test_a_client_that_is_still_served_can_save_and_log_out(is_worker):
    with site_with(is_worker) as site:
        stopping = site.begin_stop("node")
        site.handles[NAMES[-1]].save(b"second")
        site.handles[NAMES[-2]].logout()
        assert site.other_node.get(NAMES[-1]).value == b"second"
        assert site.other_node.get(NAMES[-2]).state is SessionState.TERMINATED
        stopping.result()


@both_hosts
def test_a_stopping_node_takes_no_login(is_worker):
    with site_with(is_worker) as site:
        stopping = site.begin_stop("node")
        with pytest.raises(RaftstoreError, match="NODE_STOPPING"):
            site.host.login(NAMES[-1], binding=address())
        assert site.handles[NAMES[-1]]
        stopping.result()


@both_hosts
def test_a_call_behind_many_releases_has_a_bound(is_worker):
    def reconnect(name):
        try:
            site.host.reconnect(site.host.get(name), binding=address(), counter=1)
        except RaftstoreError as problem:
            assert "NOT_RELEASED" in str(problem)

    with site_with(is_worker) as site:
        site.release_s, names = 1, NAMES[:9]
        assert seconds_of(lambda: list(site.threads.map(reconnect, names))) < 7
        wait_until(lambda: sorted(site.released) == names)  # Each callback has kept its place.
        wait_until(lambda: site.last_values() == len(names))
