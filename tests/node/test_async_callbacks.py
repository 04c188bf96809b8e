"""Every callback may be an `async def`, or return any other awaitable."""

import asyncio
import threading

import pytest

from raftstore import Binding, InvalidArgument, blocking_local_cluster, local_cluster
from raftstore.host import dispatch
from raftstore.host.dispatch import Dispatcher
from raftstore.types import Table

PHONE = Binding("t1", "udp", "198.51.100.7:1194")
CALLBACKS = ("fenced", "assigned", "release", "node_gone", "node_back", "late_commit", "table_changed")

pytestmark = pytest.mark.usefixtures("without_tls")


def new_dispatcher() -> Dispatcher:
    dispatcher = Dispatcher()
    dispatcher.loop = asyncio.get_running_loop()
    return dispatcher


@pytest.mark.parametrize("is_wrapped", [False, True])
async def test_each_callback_runs_to_completion_and_an_error_is_logged(is_wrapped, caplog) -> None:
    dispatcher, heard = new_dispatcher(), asyncio.Queue()

    async def hear(first, *_others) -> None:
        await asyncio.sleep(0)
        heard.put_nowait(first)
        raise OSError("no such peer")

    for name in ("fenced", "assigned", "node_gone", "node_back", "table_changed"):
        getattr(dispatcher, f"on_{name}").append((lambda *news: hear(*news)) if is_wrapped else hear)
    dispatcher.fenced([("alice", 1)], "POLICY")
    dispatcher.assigned(["session"])
    dispatcher.node_seen("gone", True)
    dispatcher.node_seen("back", False)
    dispatcher.table_changed(table := Table(7))
    async with asyncio.timeout(30):
        assert [await heard.get() for _ in range(5)] == ["alice", "session", "gone", "back", table]
    assert caplog.text.count("OSError: no such peer") == 5


async def test_plain_and_async_callbacks_start_in_event_order_and_none_waits_for_another() -> None:
    dispatcher, heard, done = new_dispatcher(), [], asyncio.Event()

    async def hangs(session) -> None:
        heard.append(session)
        await done.wait()

    dispatcher.on_assigned.append(hangs)
    dispatcher.on_fenced.append(lambda session_id, epoch, reason: heard.append(session_id))
    for number in range(0, 6, 2):
        dispatcher.assigned([number])
        dispatcher.fenced([(number + 1, 1)], "POLICY")
    dispatcher.post(done.set)
    await done.wait()
    assert heard == list(range(6))


@pytest.mark.parametrize("answer", [True, False, "yes", "raises", "hangs"])
async def test_a_late_commit_is_kept_only_if_the_awaited_answer_is_true(answer, monkeypatch) -> None:
    monkeypatch.setattr(dispatch, "LATE_ANSWER_MAX_S", 0.05 if answer == "hangs" else 30)

    async def wants(op_id, session):
        await asyncio.sleep(3_600 if answer == "hangs" else 0)
        if answer == "raises":
            raise OSError
        return answer

    dispatcher, decided = new_dispatcher(), asyncio.Queue()
    dispatcher.on_late_commit = wants
    dispatcher.committed_late("op", "session", decided.put_nowait)
    assert await decided.get() is (answer is True)
    for _ in range(10):
        await asyncio.sleep(0)
    assert decided.empty()


@pytest.mark.parametrize("answer", [True, False, None, "yes", OSError()], ids=repr)
async def test_a_late_commit_is_kept_only_if_a_plain_function_returns_true(answer) -> None:
    """A callback that only logs the event returns None, and its program does not serve the session."""

    def wants(op_id, session):
        if isinstance(answer, Exception):
            raise answer
        return answer

    dispatcher, decided = new_dispatcher(), asyncio.Queue()
    dispatcher.on_late_commit = wants
    dispatcher.committed_late("op", "session", decided.put_nowait)
    assert await decided.get() is (answer is True)


@pytest.mark.parametrize("ends", [True, False])
async def test_a_node_says_goodbye_only_after_on_fenced_has_finished(ends, monkeypatch) -> None:
    """Others may serve the client as soon as they see the goodbye."""
    if ends:
        monkeypatch.setattr("raftstore.node.shutdown.STOP_STEP_MS", 20_000)
    async with local_cluster(3) as nodes:
        node, other = nodes["vpn-1"], nodes["vpn-2"]
        left_meanwhile = []

        async def has_left() -> bool:
            await other.read_table()
            return next(row["left"] for row in other.status()["nodes"] if row["node"] == "vpn-1")

        async def stop_forwarding(session_id, epoch, reason) -> None:
            for i in range(10):  # The goodbye would be committed in the meantime.
                await other.create(f"c{i}")
            left_meanwhile.append(await has_left())
            if not ends:
                await asyncio.Event().wait()

        node.on_fenced(stop_forwarding)
        await node.create("alice", binding=PHONE)
        await node.stop()
        assert await has_left() == ends
        assert left_meanwhile == [False] or not (ends or left_meanwhile)


def test_a_blocking_node_runs_an_async_callback() -> None:
    heard = threading.Event()

    async def stop_forwarding(session_id, epoch, reason) -> None:
        await asyncio.sleep(0)
        heard.set()

    with blocking_local_cluster(1) as nodes:
        nodes["vpn-1"].on_fenced(stop_forwarding)
        nodes["vpn-1"].create("alice", binding=PHONE)
    assert heard.is_set()


def test_generators_and_noncallables_are_refused_as_callbacks() -> None:
    def generator(*_news):
        yield

    async def async_generator(*_news):
        yield

    with blocking_local_cluster(1) as nodes:
        for name in CALLBACKS:
            for wrong, why in ((generator, "yield"), (async_generator, "yield"), ("stop", "must be a function")):
                with pytest.raises(InvalidArgument, match=why):
                    getattr(nodes["vpn-1"], f"on_{name}")(wrong)
