"""A callback that hangs harms as few other clients as it can. All times are those of the virtual clock."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from raftstore import BlockingSessionHost, BlockingWorkerHost, RaftstoreError, Reason, Rejected, blocking_local_cluster
from raftstore.host.dispatch import RELEASE_MAX_S
from tests.node.handles.crowds import Program, Site, crowd
from tests.node.handles.rig import CALM, address, both_hosts, servers

pytestmark = pytest.mark.usefixtures("without_tls")


async def refused_roams(starts_s, *, is_worker, takes_s, timeout_ms):
    """Let each client roam at its time, and return the healthy ones that were refused."""

    async def on_release(handle):
        await asyncio.sleep(100 if handle.session_id.startswith("hanging") else takes_s)

    async def roam(name):
        await asyncio.sleep(starts_s[name])
        return await other.reconnect(name, counter=1, timeout_ms=timeout_ms)

    async with servers(on_release=on_release, release_veto=False, is_worker=is_worker) as (owner, other, _):
        _handles = await asyncio.gather(*map(owner.login, starts_s))
        outcomes = dict(zip(starts_s, await asyncio.gather(*map(roam, starts_s), return_exceptions=True), strict=True))
        return [name for name, outcome in outcomes.items() if "healthy" in name and isinstance(outcome, Exception)]


@both_hosts
async def test_healthy_clients_roam_while_many_callbacks_hang(is_worker):
    starts_s = {f"{'healthy' if number % 3 else 'hanging'}-{number}": number / 15 for number in range(60)}
    assert await refused_roams(starts_s, is_worker=is_worker, takes_s=0.06, timeout_ms=2_000) == []


@both_hosts
async def test_a_small_crowd_with_a_short_timeout_is_not_refused(is_worker):
    starts_s = {f"healthy-{number}": 0 for number in range(50)}
    assert await refused_roams(starts_s, is_worker=is_worker, takes_s=0.2, timeout_ms=1_000) == []


@pytest.mark.parametrize("host", [BlockingSessionHost, BlockingWorkerHost])
@pytest.mark.parametrize("after_s", [1.5, RELEASE_MAX_S + 1], ids=["within its time", "after its timeout"])
async def test_clients_stay_served_behind_a_plain_callback_that_hangs(host, after_s, monkeypatch):
    may_return = threading.Event()
    monkeypatch.setattr(Site, "release_blocking", lambda self, handle: may_return.wait() and None)

    async def roam(name):
        session = await site.call(site.other.get, name)
        return await site.call(site.other.reconnect, session, binding=address(), counter=1, timeout_ms=2_000)

    async with crowd(host, Program(clients=2, query_s=0)) as site:
        hanging, healthy = site.handles
        first = asyncio.gather(roam(hanging), return_exceptions=True)
        try:
            await asyncio.sleep(after_s)
            with pytest.raises(Rejected) as refusal:
                await roam(healthy)
            assert site.handles[healthy].is_live and refusal.value.reason == Reason.OWNER_STILL_LIVE
        finally:
            may_return.set()
            await first
        assert await roam(healthy)


def test_a_node_keeps_acting_for_a_session_behind_a_plain_callback_that_hangs():
    may_return, owned = threading.Event(), []
    with blocking_local_cluster(3, timing=CALM) as nodes, ThreadPoolExecutor(1) as threads:
        owner, other, _ = nodes.values()
        owner.on_release(lambda session: may_return.wait())
        for name in ("hanging", "healthy"):
            owner.create(name, binding=address())
        try:
            with suppress(RaftstoreError):
                other.attach("hanging", binding=address(), nonce=1)
            attach = threads.submit(other.attach, "healthy", binding=address(), nonce=1)
            while not attach.done():
                owned.append(owner.owns("healthy"))
                time.sleep(0.1)
        finally:
            may_return.set()
        assert owned and all(owned) and isinstance(attach.exception(), Rejected)
