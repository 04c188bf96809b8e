"""The driver's batches are bounded, and no call can harm another one."""

import asyncio
from contextlib import closing

import pytest

from raftstore import Reason, Rejected
from raftstore.node.calls import driver
from raftstore.node.calls.call import LOCK, Call, Commit
from raftstore.node.calls.call_time import CallTime
from raftstore.node.requests.session_locks import SessionLocks
from raftstore.testing.waiting import until, wait_until
from tests.node.handles.rig import PATIENCE_MS, address, servers
from tests.support.garbage import cyclic_garbage

pytestmark = pytest.mark.usefixtures("without_tls")


class Plain(Call[str]):
    """Takes a slot and the lock, and returns its id."""

    def __init__(self, node, session_id, timeout_ms=PATIENCE_MS):
        super().__init__(node, session_id, CallTime(node, timeout_ms, int))

    def attempt(self):
        yield LOCK
        return self.session_id

    def obstacle_in(self, refusal):
        return None


class Refused(Plain):
    def attempt(self):
        yield LOCK
        raise Rejected(Reason.SESSION_FROZEN)


def bug(*_):
    raise ZeroDivisionError


class BugInStep(Plain):
    def attempt(self):
        yield LOCK
        bug()


class BugInWait(Plain):
    def attempt(self):
        self.runtime.promises.withheld.add(self.session_id)
        try:
            yield LOCK
            yield Commit(self)
        finally:
            self.runtime.promises.withheld.discard(self.session_id)

    timeout_ms = property(fset=bug)


class BugInObstacle(Refused):
    obstacle_in = bug


class BugInError(Refused):
    error_for = bug


class BugInEnd(Plain):
    note_end = bug


async def in_one_batch(node, calls):
    """Start the calls together, and return their outcomes."""

    async def run():
        return await asyncio.gather(*map(node._runtime.driver.run, calls), return_exceptions=True)

    async with asyncio.timeout(PATIENCE_MS / 1_000):
        return await node._bridge.run(run())


async def test_a_batch_is_bounded_and_the_other_calls_follow_in_their_order(monkeypatch):
    def start_all(runtime):
        for call in calls:
            runtime.driver.start(call, ended.append)
        count()

    def count():
        counts.append(len(ended))
        if len(ended) < len(calls):
            asyncio.get_running_loop().call_soon(count)

    monkeypatch.setattr(driver, "BATCH_CALLS_MAX", 3)
    async with servers(1) as (server,):
        calls, ended, counts = [Plain(server.node, name) for name in "abcdefgh"], [], []
        server.node._call(start_all)
        await until(lambda: len(calls) in counts)
        assert counts == [0, 3, 6, 8] and "".join(ended) == "abcdefgh"


@pytest.mark.parametrize("kind", [BugInStep, BugInWait, BugInObstacle, BugInError])
async def test_an_exception_fails_only_its_call_which_keeps_nothing(kind):
    async with servers(1) as (server,):
        node, runtime = server.node, server.node._runtime
        before, failed, after = await in_one_batch(node, [Plain(node, "a"), kind(node, "b"), Plain(node, "c")])
        assert (before, type(failed), after) == ("a", ZeroDivisionError, "c")
        assert not runtime.session_locks.is_in_use("b") and not runtime.promises.withheld
        assert not runtime.driver.slots._taken


async def test_a_bug_after_a_calls_last_step_is_logged_and_holds_up_no_result():
    def start(runtime):
        asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context["exception"]))
        runtime.driver.start(Plain(node, "a"), bug)
        runtime.driver.start(BugInEnd(node, "a"), ended.append)

    async with servers(1) as (server,):
        node, ended, logged = server.node, [], []
        node._call(start)
        assert await in_one_batch(node, [Plain(node, "a")]) == ["a"]
        assert ended == ["a"] and list(map(type, logged)) == [ZeroDivisionError] * 2


async def test_calls_that_time_out_leave_no_cycles():
    class Patient(Refused):
        def obstacle_in(self, refusal):
            return refusal

    async def time_out(name):
        try:
            await server.node._runtime.driver.run(Patient(server.node, name, timeout_ms=20))
        except Rejected:
            return True

    async with servers(1) as (server,):
        with cyclic_garbage() as garbage:
            assert all(await asyncio.gather(*map(time_out, "abcdefgh")))
        assert not garbage["Patient"]


async def test_an_attach_whose_loop_is_closed_gives_up_its_session_and_its_lock():
    def begin_and_leave():
        with closing(asyncio.new_event_loop()) as loop:
            loop.create_task(node.attach("alice", binding=address(), create=True))._log_destroy_pending = False
            loop.stop()
            loop.run_forever()  # This runs one iteration.
            wait_until(lambda: node.owns("alice"))

    async with servers(1) as (server,):
        node = server.node
        await asyncio.to_thread(begin_and_leave)
        await until(lambda: not node._runtime.session_locks.is_in_use("alice"))
        assert not node.owns("alice")


async def test_a_crowd_for_one_lock_is_woken_one_by_one(monkeypatch):
    tries, try_to_take = [], SessionLocks._try_to_take
    monkeypatch.setattr(SessionLocks, "_try_to_take", lambda *given: tries.append(1) or try_to_take(*given))
    async with servers(1) as (server,):
        await server.login()
        tries.clear()
        # Otherwise the first call could end the session before the others arrive, which would then need no lock.
        with server.node._runtime.session_locks.take_free(["alice"]):
            ends = asyncio.gather(*(server.host.end("alice", timeout_ms=PATIENCE_MS) for _ in range(40)))
            await until(lambda: len(tries) == 40)
        await ends
        assert 2 * 40 <= len(tries) <= 3 * 40


async def test_a_waiter_that_leaves_passes_its_turn_to_the_highest_nonce():
    async def take(nonce):
        async with locks.take("alice", nonce=nonce):
            order.append(nonce)

    locks, order = SessionLocks(), []
    with locks.take_free(["alice"]):
        tasks = [asyncio.create_task(take(nonce)) for nonce in (0, 3, 1, 2)]
        await asyncio.sleep(0)
    tasks.pop(1).cancel()
    await asyncio.wait_for(asyncio.gather(*tasks), PATIENCE_MS / 1_000)
    assert order == [2, 1, 0] and not locks.is_in_use("alice")
