"""Callbacks of a `BlockingNode` may block and may call the node, and no call hangs because of them."""

import asyncio
import contextvars
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest

from raftstore import BlockingNode, blocking_local_cluster
from raftstore.errors import Unavailable
from raftstore.types import Reason, Session, SessionState
from tests.node.one_node import PATIENCE_S, blocking_node, config_in
from tests.support.virtual_cluster import BINDING

pytestmark = pytest.mark.real_clock


@pytest.fixture
def go_on() -> Iterator[threading.Event]:
    """What a hanging callback waits for."""
    event = threading.Event()
    yield event
    event.set()


@pytest.fixture
def node(tmp_path: Path) -> Iterator[BlockingNode]:
    made = blocking_node(config_in(tmp_path))
    made.start()
    yield made
    ends(made.stop)


@pytest.fixture
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftstore.host.dispatch.RELEASE_MAX_S", 0.5)
    monkeypatch.setattr("raftstore.node.blocking.LAST_ANSWERS_S", 0.1)


def into[T](future: Future[T], work: Callable[[], T]) -> None:
    try:
        future.set_result(work())
    except Exception as problem:
        future.set_exception(problem)


def ends[T](work: Callable[[], T]) -> T:
    """Return the result of a call, and fail if it hangs."""
    done: Future[T] = Future()
    threading.Thread(target=into, args=(done, work), daemon=True).start()
    return done.result(PATIENCE_S)


def begin_callback[T](node: BlockingNode, work: Callable[[], T]) -> Future[T]:
    done: Future[T] = Future()
    node._node._runtime.dispatcher.notify(into, done, work)
    return done


def in_callback[T](node: BlockingNode, work: Callable[[], T]) -> T:
    """Run `work` as a callback, after those that are due, and return its result."""
    return begin_callback(node, work).result(PATIENCE_S)


def detach(node: BlockingNode, session: Session) -> Session:
    return node.detach(session.session_id, expected_version=session.state_version, timeout_ms=10_000)


def assert_stays(node: BlockingNode, session: Session) -> None:
    with pytest.raises(Unavailable) as refused:
        detach(node, session)
    assert refused.value.reason is Reason.NOT_RELEASED
    assert node.get(session.session_id).state is SessionState.ATTACHED


@pytest.mark.usefixtures("short_waits")
def test_calls_return_while_a_callback_hangs(node: BlockingNode, go_on: threading.Event) -> None:
    """A session that cannot be released stays, and the node stops without a goodbye."""
    node.on_release(lambda session: None)
    begin_callback(node, go_on.wait)
    session = ends(lambda: node.create("s", binding=BINDING))
    ends(lambda: assert_stays(node, session))
    ends(node.stop)
    assert not node._node._runtime.machine.nodes["vpn-1"].left


def test_a_session_is_resumed_inside_on_assigned() -> None:
    """It is also sent back from there, which needs `on_release`."""
    heard: SimpleQueue[tuple[str, str]] = SimpleQueue()

    def adopt(node: BlockingNode, session: Session) -> None:
        session = node.resume("s", expected_version=session.state_version, binding=BINDING, timeout_ms=10_000)
        heard.put(("resumed", node.node_id))
        if node.node_id == "vpn-2":
            node.migrate("s", expected_version=session.state_version, to="vpn-1", timeout_ms=10_000)

    with blocking_local_cluster(3) as nodes:
        for node in nodes.values():
            node.on_assigned(lambda session, node=node: adopt(node, session))
            node.on_release(lambda session, node=node: heard.put(("released", node.node_id)))
        session = nodes["vpn-1"].create("s", binding=BINDING, timeout_ms=10_000)
        nodes["vpn-1"].migrate("s", expected_version=session.state_version, to="vpn-2", timeout_ms=10_000)
        expected = [("released", "vpn-1"), ("resumed", "vpn-2"), ("released", "vpn-2"), ("resumed", "vpn-1")]
        assert [heard.get(timeout=PATIENCE_S) for _ in expected] == expected


@pytest.mark.parametrize("is_async", [False, True])
def test_on_release_saves_a_value(node: BlockingNode, is_async: bool) -> None:
    """The context of the callback reaches the coroutine that carries out its call."""
    marker: contextvars.ContextVar[str] = contextvars.ContextVar("marker", default="")
    session = node.create("s", binding=BINDING)

    async def read_marker() -> str:
        return marker.get()

    def save(_: object) -> str:
        node.set_value("s", expected_version=session.state_version, value=b"last")
        return node._run(node._node._bridge.run(read_marker()))

    async def save_later(_: object) -> str:
        await asyncio.sleep(0)
        return save(_)

    async def release() -> object:
        marker.set("releasing")
        return await node._node._runtime.dispatcher.run_release([save_later if is_async else save], session)

    assert node._run(node._node._bridge.run(release())) == "releasing"
    assert node.get("s").value == b"last"


def test_a_release_for_a_callback_follows_what_is_due_for_its_session(node: BlockingNode) -> None:
    """It overtakes the callbacks of other sessions, which still wait for the running one to finish."""
    heard: list[str] = []
    mine, other = (node.create(session_id, binding=BINDING) for session_id in ("mine", "other"))
    node.on_assigned(lambda session: heard.append(f"assigned {session.session_id}"))
    node.on_release(lambda session: heard.append(f"released {session.session_id}"))

    def give_up() -> None:
        node._node._runtime.dispatcher.assigned([other, mine])
        detach(node, mine)
        heard.append("detached")

    in_callback(node, give_up)
    assert in_callback(node, heard.copy) == ["assigned mine", "released mine", "detached", "assigned other"]


def test_many_callbacks_each_give_up_their_session(node: BlockingNode) -> None:
    """The threads do not pile up, and no release waits for the whole queue."""
    sessions = [node.create(f"s{number}", binding=BINDING) for number in range(20)]
    ended: SimpleQueue[Session] = SimpleQueue()
    node.on_release(lambda session: None)
    node.on_assigned(lambda it: ended.put(node.terminate(it.session_id, expected_version=it.state_version)))
    node._node._runtime.dispatcher.assigned(sessions)
    assert [ended.get(timeout=PATIENCE_S).session_id for _ in sessions] == [it.session_id for it in sessions]


@pytest.mark.usefixtures("short_waits")
def test_releases_that_nest_endlessly_are_refused(node: BlockingNode) -> None:
    """Each `on_release` detaches the next session."""
    sessions = [node.create(f"s{number}", binding=BINDING) for number in range(10)]
    others = iter(sessions[1:])
    node.on_release(lambda session: detach(node, next(others)))
    ends(lambda: assert_stays(node, sessions[0]))


@pytest.mark.usefixtures("short_waits")
@pytest.mark.parametrize("call", [lambda node, work: ends(work), in_callback], ids=["thread", "callback"])
def test_a_slow_release_finishes_before_the_session_is_assigned_again(
    node: BlockingNode, go_on: threading.Event, call: Any
) -> None:
    """Otherwise it would remove the state that `on_assigned` has just set up. The call does not wait for it."""
    heard: SimpleQueue[str] = SimpleQueue()
    session = node.create("s", binding=BINDING)
    node.on_release(lambda session: (go_on.wait(), heard.put("released")))
    node.on_assigned(lambda session: heard.put("assigned"))
    call(node, lambda: assert_stays(node, session))
    node.create("t")
    go_on.set()
    assert [heard.get(timeout=PATIENCE_S) for _ in range(2)] == ["released", "assigned"]


@pytest.mark.usefixtures("short_waits")
def test_a_cancelled_release_finishes_before_the_session_is_assigned_again(
    node: BlockingNode, go_on: threading.Event
) -> None:
    """An `async def` is cancelled when it times out, but it may take a while to clean up."""
    heard: SimpleQueue[str] = SimpleQueue()

    async def release(session: Session) -> None:
        try:
            await asyncio.to_thread(go_on.wait)
        finally:
            await asyncio.to_thread(go_on.wait)
            heard.put("released")

    session = node.create("s", binding=BINDING)
    node.on_release(release)
    node.on_assigned(lambda session: heard.put("assigned"))
    assert_stays(node, session)
    node.create("t")
    go_on.set()
    assert [heard.get(timeout=PATIENCE_S) for _ in range(2)] == ["released", "assigned"]


@pytest.mark.usefixtures("short_waits")
def test_a_release_that_has_timed_out_does_not_start(node: BlockingNode, go_on: threading.Event) -> None:
    """The session has stayed, so the program must keep serving it."""
    heard: list[str] = []
    session = node.create("s", binding=BINDING)
    node.on_release(lambda session: heard.append("released"))
    node.on_assigned(lambda session: heard.append("assigned"))
    begin_callback(node, go_on.wait)
    ends(lambda: assert_stays(node, session))
    go_on.set()
    assert in_callback(node, heard.copy) == ["assigned"]


def test_callbacks_start_in_order_on_one_thread(node: BlockingNode) -> None:
    """That holds for plain functions and coroutines alike, also while one of them waits for the node."""
    heard: list[tuple[int, int]] = []

    def plain(number: int) -> None:
        node.create(f"s{number}")
        heard.append((number, threading.get_ident()))

    async def coroutine(number: int) -> None:
        heard.append((number, threading.get_ident()))

    for number in range(10):
        node._node._runtime.dispatcher.notify(coroutine if number % 2 else plain, number)
    thread = in_callback(node, threading.get_ident)
    assert heard == [(number, thread) for number in range(10)]


def test_a_callback_that_exits_kills_no_thread(node: BlockingNode) -> None:
    """The session stays, and later callbacks still run."""
    session = node.create("s", binding=BINDING)
    node.on_release(lambda session: sys.exit())
    node.on_assigned(lambda session: sys.exit())
    ends(lambda: assert_stays(node, session))
    assert in_callback(node, lambda: node.owns("s"))


def test_a_callback_stops_the_node(node: BlockingNode) -> None:
    """The sessions are released first, and the node says goodbye."""
    released: list[Session] = []
    node.create("s", binding=BINDING)
    node.on_release(released.append)
    in_callback(node, node.stop)
    assert len(released) == 1 and node._node._runtime.machine.nodes["vpn-1"].left


def test_a_callback_drains_the_node() -> None:
    """All releases run while it waits."""
    released: list[Session] = []
    with blocking_local_cluster(3) as nodes:
        node = nodes["vpn-1"]
        node.on_release(released.append)
        for number in range(5):
            node.create(f"s{number}", binding=BINDING, timeout_ms=10_000)
        assert in_callback(node, node.drain)["moved"] == len({session.session_id for session in released}) == 5


def test_a_stop_inside_on_fenced_says_no_goodbye(node: BlockingNode) -> None:
    """That callback has not returned, so the session's traffic may still flow."""
    stopped: Future[None] = Future()
    node.on_fenced(lambda *news: into(stopped, node.stop))
    node._node._runtime.dispatcher.fenced([("s", 1)], "LEASE_LAPSED")
    stopped.result(PATIENCE_S)
    assert not node._node._runtime.machine.nodes["vpn-1"].left


def test_a_blocking_node_knows_its_id_and_its_configuration(tmp_path: Path) -> None:
    config = config_in(tmp_path)
    node = blocking_node(config)
    assert (node.node_id, node.config) == ("vpn-1", config)
