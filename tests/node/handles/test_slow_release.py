"""One client's slow `on_release` stays that client's problem."""

import asyncio
import threading
from contextlib import ExitStack, contextmanager
from itertools import pairwise

import pytest

from raftstore import BlockingSessionHost, BlockingWorkerHost, OutcomeUnknown, RaftstoreError, SessionState
from raftstore.node.handles import reconciler
from raftstore.testing.waiting import until, wait_until
from tests.node.handles.rig import PATIENCE_MS, address, both_hosts, servers, socket_of
from tests.node.one_node import blocking_node, config_in

pytestmark = pytest.mark.usefixtures("without_tls")


@contextmanager
def blocking_host(folder, is_worker, on_release):
    with blocking_node(config_in(folder)) as node, ExitStack() as stack:
        if is_worker:
            yield (
                node,
                stack.enter_context(BlockingWorkerHost(socket_of(node), on_release=on_release, release_veto=True)),
            )
        else:
            yield node, BlockingSessionHost(node, on_release=on_release, release_veto=True)


def fail_to_reconnect(host, session_id):
    with pytest.raises(RaftstoreError, match="NOT_RELEASED"):
        host.reconnect(host.get(session_id), binding=address(), counter=1)


@both_hosts
def test_a_late_success_is_the_release_of_a_callback_that_was_never_repeated(tmp_path, is_worker):
    calls, may_return = [], threading.Event()

    def on_release(handle):
        calls.append(handle)
        may_return.wait(PATIENCE_MS / 1_000)
        return b"last"

    with blocking_host(tmp_path, is_worker, on_release) as (node, host):
        host.login("alice", binding=address())
        fail_to_reconnect(host, "alice")
        fail_to_reconnect(host, "alice")
        may_return.set()
        wait_until(lambda: node.get("alice").state is SessionState.RECOVERING)
        assert len(calls) == 1 and node.get("alice").value == b"last"


@both_hosts
def test_a_late_success_counts_without_waiting_for_a_repeat(tmp_path, is_worker, monkeypatch):
    monkeypatch.setattr(reconciler, "RECONCILE_BACK_OFF_MS", 600_000)
    monkeypatch.setattr(reconciler, "RECONCILE_BACK_OFF_MAX_MS", 600_000)
    may_return = threading.Event()
    with blocking_host(tmp_path, is_worker, lambda _: may_return.wait(PATIENCE_MS / 1_000)) as (node, host):
        host.login("alice", binding=address())
        fail_to_reconnect(host, "alice")
        may_return.set()
        wait_until(lambda: node.get("alice").state is SessionState.RECOVERING)


def test_a_repeat_lets_the_other_callbacks_go_first(tmp_path):
    calls, may_return = [], threading.Event()

    def on_release(handle):
        calls.append(handle.session_id)
        if calls == ["vetoed"]:
            raise OSError("the peer is still there")
        if handle.session_id == "slow":
            may_return.wait(PATIENCE_MS / 1_000)

    with blocking_host(tmp_path, False, on_release) as (node, host):
        for name in ("vetoed", "slow", "healthy"):
            host.login(name, binding=address())
        fail_to_reconnect(host, "vetoed")
        call, lane = node._node._call, node._node._runtime.dispatcher.threads._lanes[0]
        call(lambda runtime: runtime.registry.end("slow", "REPLACED"))
        wait_until(lambda: "slow" in calls)
        call(lambda runtime: runtime.registry.releases.repeat("vetoed"))
        wait_until(lambda: lane.repeats)
        call(lambda runtime: runtime.registry.end("healthy", "REPLACED"))
        wait_until(lambda: lane.jobs)
        may_return.set()
        wait_until(lambda: len(calls) == 4)
        assert calls == ["vetoed", "slow", "healthy", "vetoed"]


@both_hosts
async def test_the_repeats_of_a_canceled_callback_back_off(is_worker):
    begun_s, canceled = [], []

    async def on_release(handle):
        begun_s.append(asyncio.get_running_loop().time())
        try:
            await asyncio.sleep(0 if len(begun_s) == 4 else 600)
        except asyncio.CancelledError:
            canceled.append(handle)
            raise

    async with servers(1, on_release=on_release, is_worker=is_worker) as (server,):
        await server.login()
        with pytest.raises(OutcomeUnknown, match="NOT_RELEASED"):
            await server.reconnect(counter=1)
        await until(lambda: len(begun_s) == 4)
        _, second_s, third_s = (later - earlier for earlier, later in pairwise(begun_s))
        assert len(canceled) == 3 and third_s > 1.5 * second_s


@pytest.mark.parametrize("is_sent", [False, True], ids=["queued", "sent"])
async def test_a_hand_over_does_not_wait_for_the_timeout_of_a_canceled_save(is_sent):
    settings = {"timing": {"lease_ttl_ms": 30_000, "op_timeout_ms": 20_000}}
    async with servers(settings=settings, on_release=lambda _: save.cancel()) as (owner, other, _):
        handle = await owner.login()
        proposals, on_the_wire = owner.node._runtime.core.proposals, []
        take = proposals.take

        def take_once_canceled(*limits):
            if not proposals._unknown:
                on_the_wire.extend(take(*limits) if is_sent else ())
                return []
            del proposals.take
            return on_the_wire + take(*limits)

        proposals.take = take_once_canceled
        save = asyncio.create_task(handle.save(b"quota"))
        await until(lambda: owner.node._runtime.registry.pending_writes.in_flight("alice"))
        assert (await other.reconnect(counter=1, timeout_ms=10_000)).is_live
