"""A host whose callbacks cannot run says so, and keeps nothing alive that its program never got."""

import asyncio
from contextlib import contextmanager

import pytest

from raftstore import RaftstoreError, SessionHost, SessionState
from raftstore.local import LocalNode
from raftstore.testing.waiting import wait_until
from tests.node.handles.rig import address, lose_all
from tests.node.one_node import config_in

pytestmark = pytest.mark.usefixtures("without_tls")


@contextmanager
def node_on_idle_loop(folder):
    loop = asyncio.new_event_loop()
    node = LocalNode(config_in(folder), "vpn-1", insecure=True)
    loop.run_until_complete(node.start())
    try:
        yield node, loop
    finally:
        if not loop.is_closed():
            loop.run_until_complete(asyncio.sleep(0.1))
        loop.close()
        asyncio.run(node.stop())


@pytest.mark.parametrize("state", ["idle", "closed"])
def test_a_failed_release_names_the_loop(tmp_path, state):
    with node_on_idle_loop(tmp_path) as (node, loop):
        host = SessionHost(node, on_release=lambda _: None, release_veto=True)
        handle = asyncio.run(host.login("alice", binding=address()))
        if state == "closed":
            loop.close()
        with pytest.raises(
            RaftstoreError, match=f"event loop that runs the callbacks is {state}.*loop_scope.*BlockingNode"
        ):
            asyncio.run(handle.logout())


def test_an_arrival_that_cannot_be_delivered_is_reported_and_closed_with_its_loop(tmp_path, caplog):
    with node_on_idle_loop(tmp_path) as (node, loop):
        host = SessionHost(node, keep_alive=True, on_arrival=lambda _: None)
        asyncio.run(host.login("alice", binding=address()))
        node._call(lambda _: lose_all(host._host))
        wait_until(lambda: "cannot be delivered, because the event loop that runs the callbacks is idle" in caplog.text)
        assert host.is_ready and node.owns("alice")
        loop.close()
        assert not host.is_ready
        wait_until(lambda: asyncio.run(node.get("alice")).state is SessionState.RECOVERING)
        assert "is not ready and takes no arrivals" in caplog.text


def test_a_host_without_callbacks_needs_no_loop(tmp_path):
    with node_on_idle_loop(tmp_path) as (node, loop):
        host = SessionHost(node)
        loop.close()
        assert asyncio.run(host.login("alice", binding=address())).is_live and host.is_ready
