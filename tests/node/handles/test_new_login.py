"""The login of an id that a replica does not know needs no read, and is otherwise like any other."""

import asyncio

import pytest

from raftstore import OutcomeUnknown, Reason, SessionState, Unavailable
from raftstore.node.calls.call import Call, Commit
from raftstore.node.handles.login import Login
from raftstore.protocol import ops
from raftstore.testing.waiting import until
from tests.node.call_steps import after
from tests.node.handles.held_commits import held
from tests.node.handles.rig import PATIENCE_MS, both_hosts, is_in_state, lose_all, refusal_of, servers

pytestmark = pytest.mark.usefixtures("without_tls")


@both_hosts
async def test_only_the_login_of_a_known_id_reads(is_worker, monkeypatch):
    reads, read = [], Call.read
    monkeypatch.setattr(Call, "read", lambda self: reads.append(self.session_id) or read(self))
    async with servers(is_worker=is_worker) as (follower, *_):
        first = await follower.login(value=b"key")
        assert first and first.value == b"key" and not reads
        assert await follower.login() and not first and reads


@pytest.mark.parametrize("replace", [True, False])
async def test_a_login_that_finds_its_id_taken_after_all_takes_the_ordinary_steps(replace):
    async with servers() as (late, early, _):
        with held(late, ops.create) as commits:
            call = asyncio.create_task(late.login(replace=replace))
            await commits.wait()
            first = await early.login()
            await commits.let_through()
        if replace:
            assert await call and not first
        else:
            assert await refusal_of(call) is Reason.SESSION_EXISTS and first


@both_hosts
async def test_a_node_that_knows_that_it_has_no_majority_refuses(is_worker):
    async with servers(is_worker=is_worker) as (alone, _, leader):
        alone.node.isolate(set(alone.node.config.node_ids))
        await until(lambda: not alone.node.status()["quorum"])
        with pytest.raises(Unavailable, match="NO_QUORUM"):
            await alone.login()
        assert await refusal_of(leader.node.get("alice")) is Reason.SESSION_NOT_FOUND


@both_hosts
async def test_a_login_ends_once_its_node_has_lost_the_majority_and_never_evicts_the_retry(is_worker, monkeypatch):
    async with servers(is_worker=is_worker) as (alone, _, leader):
        with monkeypatch.context() as patch:
            patch.setattr(alone.node._runtime.links, "send", lambda peer_id, payload: True)  # The packets vanish.
            call = asyncio.create_task(alone.login())
            await until(lambda: alone.node.status()["counters"]["pending_ops"])
            alone.node.isolate(set(alone.node.config.node_ids))
            await until(call.done, within_s=PATIENCE_MS / 4_000)
        assert isinstance(call.exception(), (OutcomeUnknown, Unavailable))
        retry = await leader.login()
        alone.node.isolate(set())
        await alone.node.wait_ready(PATIENCE_MS)
        assert (await alone.node.get("alice")).owner == leader.id and retry


async def test_a_login_whose_outcome_is_unknown_is_not_repeated_and_its_late_binding_is_not_served():
    async with servers(reaches_clients=True) as (server, *_):
        with held(server, ops.create) as commits:
            call = asyncio.create_task(server.login())
            await commits.commit_late()
            with pytest.raises(OutcomeUnknown):
                await call
            assert len(commits.sent) == 1
        await until(lambda: server.node.status()["sessions_total"])
        await is_in_state(server, SessionState.RECOVERING)
        assert not server.arrived


async def test_a_session_that_the_node_loses_before_its_handle_exists_gets_a_live_one(monkeypatch):
    async with servers(1) as (server,):

        async def lose(call):
            lose_all(server)

        after(monkeypatch, Login, Commit, lose)
        handle = await server.login()
        assert handle and handle.session.state_version == 1
