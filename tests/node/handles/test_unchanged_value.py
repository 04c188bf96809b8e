"""A reconnect with `value` or `if_unchanged` binds only while the session has the value that its caller has read."""

import asyncio

import pytest

from raftstore import InvalidArgument, OutcomeUnknown, Reason, SessionHandle
from raftstore.protocol import ops
from raftstore.testing.waiting import until
from tests.node.handles.held_commits import held
from tests.node.handles.rig import PATIENCE_MS, address, both_hosts, refusal_of, servers

pytestmark = pytest.mark.usefixtures("without_tls")


def rotate(server, session, counter=1, value=b"next secret"):
    options = {"binding": address(), "timeout_ms": PATIENCE_MS}
    return server.host.reconnect(session, counter=counter, value=value, **options)


@both_hosts
async def test_a_save_since_the_get_is_not_erased_and_nobody_is_disturbed(is_worker):
    async with servers(is_worker=is_worker) as (first, second, _):
        old = await first.login(value=b"secret")
        verified = await second.host.get("alice")
        await old.save(b"secret, and a quota")
        for server in (first, second):
            assert await refusal_of(rotate(server, verified)) is Reason.VERSION_MISMATCH
        assert old

        new = await rotate(second, await second.host.get("alice"))  # The counter is still unspent.
        assert new.value == b"next secret" and not old


@both_hosts
async def test_a_reconnect_without_a_value_compares_only_if_asked(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        old = await server.login(value=b"secret")
        verified = await server.host.get("alice")
        await old.save(b"newer")
        options = {"binding": address(), "counter": 1}
        refusal = await refusal_of(server.host.reconnect(verified, if_unchanged=True, **options))
        assert refusal is Reason.VERSION_MISMATCH
        assert (await server.host.reconnect(verified, **options)).value == b"newer"


@pytest.mark.parametrize("is_elsewhere", [False, True])
@both_hosts
async def test_a_retry_writes_over_the_last_value_that_it_has_read(is_worker, is_elsewhere):
    async with servers(is_worker=is_worker, on_release=lambda handle: handle.value + b", last") as (first, second, _):
        server = second if is_elsewhere else first
        await first.login(value=b"secret")
        with pytest.raises(OutcomeUnknown):
            await rotate(server, await server.host.get("alice"))
        verified = await server.host.get("alice")
        assert (await rotate(server, verified, value=verified.value + b", next")).value == b"secret, last, next"


@both_hosts
async def test_only_one_of_two_racing_reconnects_replaces_a_secret(is_worker):
    async with servers(is_worker=is_worker) as (first, second, third):
        await first.login(value=b"secret")
        verified = await first.host.get("alice")
        calls = (rotate(second, verified, 1, b"one"), rotate(third, verified, 2, b"two"))
        results = await asyncio.gather(*calls, return_exceptions=True)
        (winner,) = (result for result in results if isinstance(result, SessionHandle))
        assert (await first.host.get("alice")).value == winner.value


@pytest.mark.parametrize("is_elsewhere", [False, True])
@both_hosts
async def test_a_mismatch_after_the_release_is_an_unknown_outcome_and_spends_no_proof(is_worker, is_elsewhere):
    async with servers(is_worker=is_worker, on_release=lambda handle: b"last") as (first, second, _):
        server = second if is_elsewhere else first
        await first.login(value=b"secret")
        with pytest.raises(OutcomeUnknown) as unknown:
            await rotate(server, await server.host.get("alice"))
        assert unknown.value.reason is Reason.VERSION_MISMATCH
        assert (await server.reconnect(counter=1)).value == b"last"


async def test_a_write_between_the_check_and_the_commit_is_not_erased():
    async with servers(1) as (server,):
        await (await server.login(value=b"secret")).close()
        verified = await server.host.get("alice")
        with held(server, ops.reconnect) as reconnects:
            call = asyncio.create_task(rotate(server, verified))
            await reconnects.wait()
            await server.node.set_value("alice", expected_version=verified.state_version, value=b"revoked")
            await reconnects.let_through()
            await until(lambda: call.done() or reconnects.tickets)
        assert await refusal_of(call) is Reason.VERSION_MISMATCH
        assert (await server.host.get("alice")).value == b"revoked"


@both_hosts
async def test_a_session_without_a_value_is_compared_too(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        await server.login()
        verified = await server.host.get("alice")
        assert await rotate(server, verified)
        assert await refusal_of(rotate(server, verified, counter=2)) is Reason.VERSION_MISMATCH
        with pytest.raises(InvalidArgument, match="if_unchanged"):
            await server.reconnect(counter=2, if_unchanged="no")


@pytest.mark.parametrize("last_value", [b"last", b"first"], ids=["new", "stored"])
@both_hosts
async def test_a_save_that_waits_for_a_close_never_replaces_the_last_value(is_worker, last_value):
    """The hand-over takes the value past the handle's waiting saves, and the owner then keeps the session."""
    async with servers(is_worker=is_worker, on_release=lambda handle: last_value) as (old, new, _):
        handle = await old.login(value=b"secret")
        verified = await new.host.get("alice")
        with held(old, ops.set_value) as commits:
            calls = [asyncio.create_task(call) for call in (handle.save(b"first"), handle.save(b"second"))]
            await commits.wait()
            calls += [asyncio.create_task(call) for call in (handle.close(), rotate(new, verified))]
            await asyncio.sleep(0.1)
        await asyncio.gather(*calls, return_exceptions=True)
        await asyncio.sleep(1)
        assert (await new.host.get("alice")).value == last_value
