"""A host says whether it can take new clients, and a worker says why it cannot reach its node."""

import asyncio
import errno
import os
import pickle
import socket

import pytest

from raftstore import Reason, SessionHost, Unavailable, WorkerHost
from raftstore.local import LocalNode
from raftstore.testing.waiting import until
from tests.node.handles.rig import SHORT_LEASE, address, both_hosts, cut_off, servers
from tests.node.one_node import config_in
from tests.support.data_path import fill_disk


async def test_a_host_is_ready_only_while_its_node_runs(tmp_path):
    node = LocalNode(config_in(tmp_path), "vpn-1", insecure=True)
    host = SessionHost(node)
    assert not host.is_ready
    async with node:
        await until(lambda: host.is_ready)
        assert await host.login("alice", binding=address())
    assert not host.is_ready


async def test_a_worker_is_ready_only_between_its_first_deadline_and_its_stop(tmp_path):
    host = WorkerHost(tmp_path / "api.sock")
    assert not host.is_ready
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True), host:
        assert host.is_ready
        await host.stop()
        assert not host.is_ready


async def test_a_worker_that_starts_before_its_node_logs_both_states(tmp_path, caplog):
    caplog.set_level("INFO", "raftstore.worker")
    path = tmp_path / "api.sock"
    host = WorkerHost(path)
    await host.start(wait_ms=None)
    await until(lambda: f"keeps trying: cannot reach the node at {path}" in caplog.text)
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True), host:
        assert f"this worker is connected to {path}" in caplog.text


@both_hosts
async def test_a_drain_takes_only_its_node_out(is_worker):
    async with servers(is_worker=is_worker) as (first, *others):
        assert first.host.is_ready
        await first.node.drain()
        await until(lambda: not first.host.is_ready)
        assert all(server.host.is_ready for server in others)
        await first.node.undrain()
        await until(lambda: first.host.is_ready)


@both_hosts
async def test_a_host_without_a_lease_is_not_ready(is_worker):
    async with servers(is_worker=is_worker, settings={"timing": SHORT_LEASE}) as (first, second, _):
        async with cut_off(first, second):
            assert not first.host.is_ready and second.host.is_ready
        await until(lambda: first.host.is_ready)


@both_hosts
async def test_a_host_that_is_short_of_disk_space_is_not_ready(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        await fill_disk(server.node)
        await until(lambda: not server.host.is_ready)


async def test_an_election_takes_no_other_node_out():
    async with servers() as (*others, leader):
        leader.node.isolate(set(leader.node.config.node_ids))
        while not any(server.leads for server in others):
            assert all(server.host.is_ready for server in others)
            await asyncio.sleep(0.02)


async def refusal_at(path):
    host = WorkerHost(path)
    try:
        with pytest.raises(Unavailable) as at_start:
            await host.start(wait_ms=0)
        with pytest.raises(Unavailable) as at_login:
            await host.login("alice", binding=address())
    finally:
        await host.stop()
    seen = [at_start.value, at_login.value, pickle.loads(pickle.dumps(at_login.value))]
    [refusal] = {(error.reason, error.errno, error.is_permanent) for error in seen}
    return refusal


async def test_a_node_that_is_restarting_is_not_a_permanent_problem(tmp_path):
    path = tmp_path / "api.sock"
    assert await refusal_at(path) == (Reason.NODE_STOPPING, errno.ENOENT, False)
    with socket.socket(socket.AF_UNIX) as left_behind:
        left_behind.bind(str(path))
    assert await refusal_at(path) == (Reason.NODE_STOPPING, errno.ECONNREFUSED, False)


async def test_a_path_that_cannot_be_the_socket_is_a_permanent_problem(tmp_path):
    (tmp_path / "cluster.conf").touch()
    assert await refusal_at(tmp_path) == (Reason.NODE_STOPPING, errno.ENOTSOCK, True)
    assert await refusal_at(tmp_path / "cluster.conf") == (Reason.NODE_STOPPING, errno.ENOTSOCK, True)
    assert await refusal_at(tmp_path / "cluster.conf" / "api.sock") == (Reason.NODE_STOPPING, errno.ENOTDIR, True)


async def test_a_socket_that_this_process_may_not_open_is_a_permanent_problem(tmp_path, monkeypatch):
    def deny(*_):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))

    monkeypatch.setattr(socket.socket, "connect", deny)  # Root may open any socket.
    assert await refusal_at(tmp_path / "api.sock") == (Reason.NODE_STOPPING, errno.EACCES, True)
