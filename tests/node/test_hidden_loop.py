"""By default, the plain callbacks of the blocking classes see no running event loop."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest
from django.utils.asyncio import async_unsafe

from raftstore import (
    BlockingNode,
    BlockingSessionHost,
    BlockingWorkerHost,
    InvalidArgument,
    RaftstoreError,
    blocking_local_cluster,
)
from raftstore.types import Table
from tests.node.one_node import PATIENCE_S, blocking_node, config_in
from tests.support.virtual_cluster import BINDING

pytestmark = pytest.mark.real_clock

LONG_LEASE = {"lease_ttl_ms": 10_000}  # No stall of a busy machine ends a handle.

MakeHost = Callable[..., BlockingSessionHost | BlockingWorkerHost]


def sees_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


async def last_value(_handle: object) -> bytes:
    await asyncio.create_task(asyncio.sleep(0))
    return b"last"


def runs_own_loop(handle: object) -> bytes:
    return asyncio.run(last_value(handle))


def creates_a_task(handle: object) -> asyncio.Task[bytes]:
    return asyncio.create_task(last_value(handle))


@async_unsafe
def guarded_by_django(_handle: object) -> bytes:
    return b"last"


@pytest.fixture(params=["BlockingSessionHost", "BlockingWorkerHost"])
def make_host(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[MakeHost]:
    config = config_in(tmp_path)
    with ExitStack() as stops:
        node = stops.enter_context(blocking_node(config))

        def make(**options: Any) -> BlockingSessionHost | BlockingWorkerHost:
            options.setdefault("release_veto", True)
            if request.param == "BlockingSessionHost":
                return BlockingSessionHost(node, **options)
            return stops.enter_context(BlockingWorkerHost(config.node("vpn-1").worker_socket, **options))

        yield make


@pytest.fixture
def node() -> Iterator[BlockingNode]:
    with blocking_local_cluster(1, timing=LONG_LEASE) as nodes:
        yield nodes["vpn-1"]


def value_after_close(host: BlockingSessionHost | BlockingWorkerHost, session_id: str = "alice") -> bytes:
    host.login(session_id, binding=BINDING, value=b"first").close()
    return host.get(session_id).value


@pytest.mark.parametrize("on_release", [guarded_by_django, runs_own_loop])
def test_on_release_can_use_what_refuses_a_running_loop(make_host: MakeHost, on_release: Any) -> None:
    assert value_after_close(make_host(on_release=on_release)) == b"last"


@pytest.mark.parametrize("on_release", [last_value, lambda handle: last_value(handle)], ids=["async", "awaitable"])
def test_a_coroutine_still_gets_a_loop(make_host: MakeHost, on_release: Any) -> None:
    assert value_after_close(make_host(on_release=on_release)) == b"last"


def test_a_plain_callback_can_create_a_task_if_the_loop_is_not_hidden(make_host: MakeHost) -> None:
    host = make_host(on_release=creates_a_task, hide_loop=False)
    assert value_after_close(host) == b"last"


def test_a_task_without_a_loop_is_logged_as_a_failure(make_host: MakeHost, caplog: pytest.LogCaptureFixture) -> None:
    host = make_host(on_release=lambda _: asyncio.get_running_loop().create_future(), release_veto=False)
    assert value_after_close(host) == b"first"
    assert "no running event loop" in caplog.text


def test_on_arrival_sees_no_loop(make_host: MakeHost) -> None:
    """A session whose release has failed arrives again."""
    seen: SimpleQueue[bool] = SimpleQueue()
    failures = [OSError("made up")]

    def fail_once(_handle: object) -> None:
        if failures:
            raise failures.pop()

    host = make_host(on_arrival=lambda _: seen.put(sees_loop()), on_release=fail_once)
    host.login("alice", binding=BINDING)
    with pytest.raises(RaftstoreError):
        host.end("alice")
    assert seen.get(timeout=PATIENCE_S) is False


def test_a_callback_can_make_a_call_that_needs_another_callback(make_host: MakeHost) -> None:
    seen: list[tuple[str, bool]] = []

    def on_release(handle: Any) -> bytes:
        if handle.session_id == "alice":
            bob.close()
        seen.append((handle.session_id, sees_loop()))
        return runs_own_loop(handle)

    host = make_host(on_release=on_release)
    bob = host.login("bob", binding=BINDING)
    assert value_after_close(host) == host.get("bob").value == b"last"
    assert seen == [("bob", False), ("alice", False)]


def test_a_host_refuses_an_option_that_is_not_a_bool(make_host: MakeHost) -> None:
    with pytest.raises(InvalidArgument, match="hide_loop"):
        make_host(hide_loop="no")


def test_a_node_refuses_an_option_that_is_not_a_bool(node: BlockingNode) -> None:
    with pytest.raises(InvalidArgument, match="hide_loop"):
        BlockingNode(node.config, "vpn-1", hide_loop="no")


@pytest.mark.parametrize(
    ("of_node", "of_host", "on_release"),
    [(False, None, creates_a_task), (False, True, guarded_by_django), (True, False, creates_a_task)],
)
def test_a_host_follows_its_node_unless_it_has_the_option(of_node: bool, of_host: bool | None, on_release: Any) -> None:
    with blocking_local_cluster(1, hide_loop=of_node, timing=LONG_LEASE) as nodes:
        host = BlockingSessionHost(nodes["vpn-1"], on_release=on_release, release_veto=True, hide_loop=of_host)
        assert value_after_close(host) == b"last"


@pytest.mark.parametrize("name", [name for name in dir(BlockingNode) if name.startswith("on_")])
def test_no_callback_of_a_node_sees_the_loop(node: BlockingNode, name: str) -> None:
    seen: SimpleQueue[bool] = SimpleQueue()
    session = node.create("s", binding=BINDING)
    dispatcher = node._node._runtime.dispatcher
    causes = {
        "on_fenced": lambda: dispatcher.fenced([("s", 1)], "LEASE_LAPSED"),
        "on_assigned": lambda: dispatcher.assigned([session]),
        "on_release": lambda: node.detach("s", expected_version=session.state_version),
        "on_node_gone": lambda: dispatcher.node_seen("vpn-2", is_gone=True),
        "on_node_back": lambda: dispatcher.node_seen("vpn-2", is_gone=False),
        "on_late_commit": lambda: dispatcher.committed_late(None, session, lambda _: None),
        "on_table_changed": lambda: dispatcher.table_changed(Table(99)),
    }
    getattr(node, name)(callback=lambda *_: seen.put(sees_loop()))
    causes[name]()
    assert seen.get(timeout=PATIENCE_S) is False


def test_coroutines_keep_their_turn_on_the_thread_of_plain_callbacks(node: BlockingNode) -> None:
    """That holds even after a plain callback has run a loop of its own, and then failed."""
    heard: SimpleQueue[tuple[str, int]] = SimpleQueue()

    def plain(node_id: str) -> None:
        runs_own_loop(node_id)
        heard.put(("plain", threading.get_ident()))
        raise OSError("made up")

    async def coroutine(_node_id: str) -> None:
        heard.put(("coroutine", threading.get_ident()))

    node.on_node_gone(plain)
    node.on_node_gone(coroutine)
    for _ in range(2):
        node._node._runtime.dispatcher.node_seen("vpn-2", is_gone=True)
    kinds, threads = zip(*(heard.get(timeout=PATIENCE_S) for _ in range(4)), strict=True)
    assert kinds == ("plain", "coroutine", "plain", "coroutine")
    assert len(set(threads)) == 1
