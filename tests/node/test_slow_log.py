"""A slow log handler of the embedding program holds up no thread of the node."""

import asyncio
import logging
import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from raftstore.local import LocalNode
from raftstore.testing.waiting import until
from tests.node.one_node import PATIENCE_S, blocking_node, config_in
from tests.support.virtual_cluster import BINDING

log = logging.getLogger("raftstore.node")


class Gated(logging.Handler):
    """Keeps the messages that start with "test" or report drops, and hangs until `go_on` is set."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.go_on = threading.Event()
        self.is_called = threading.Event()
        self.has_given_up = False
        self.messages: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.is_called.set()
        if not self.has_given_up and not self.go_on.wait(PATIENCE_S):
            self.has_given_up = True
        if (message := record.getMessage()).startswith("test") or "dropped" in message:
            self.messages.append(message)


@pytest.fixture
def handler() -> Iterator[Gated]:
    made = Gated()
    logging.getLogger().addHandler(made)
    yield made
    made.go_on.set()
    logging.getLogger().removeHandler(made)
    assert not made.has_given_up


async def on_loop(node: LocalNode, work: Callable[[], object]) -> None:
    async def call() -> None:
        work()

    await node._bridge.run(call())


@pytest.mark.parametrize("own_thread", [True, False])
@pytest.mark.parametrize("name", ["raftstore", "raftstore.transport", "asyncio"])
async def test_the_node_works_while_a_handler_hangs(
    tmp_path: Path, handler: Gated, own_thread: bool, name: str
) -> None:
    """The records arrive in order, at the latest when the stop returns."""
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True, own_thread=own_thread) as node:
        await on_loop(node, lambda: [logging.getLogger(name).warning("test %d", number) for number in range(3)])
        await until(handler.is_called.is_set)
        await node.create("s", binding=BINDING)
        assert node.owns("s")
        handler.go_on.set()
    assert handler.messages == ["test 0", "test 1", "test 2"]


def test_the_watchdog_fences_while_a_handler_hangs(tmp_path: Path, handler: Gated) -> None:
    """It logs the loss before it notifies the program."""
    is_fenced = threading.Event()
    with blocking_node(config_in(tmp_path)) as node:
        node.on_fenced(lambda *news: is_fenced.set())
        node.create("s", binding=BINDING)
        node._node._bridge.inbox.post(lambda: is_fenced.wait(PATIENCE_S))
        assert is_fenced.wait(PATIENCE_S) and not handler.has_given_up
        handler.go_on.set()


async def test_dropped_records_are_counted_and_the_stop_gives_up(
    tmp_path: Path, handler: Gated, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log says how many are missing as soon as it works again."""
    monkeypatch.setattr("raftstore.system.log_queue.LOG_QUEUE_MAX", 3)
    monkeypatch.setattr("raftstore.system.log_queue.LOG_FLUSH_MAX_S", 0.05)
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True) as node:
        await on_loop(node, lambda: log.warning("test"))
        await until(handler.is_called.is_set)
        await on_loop(node, lambda: [log.warning("test %d", number) for number in range(10)])
    handler.go_on.set()
    await until(lambda: len(handler.messages) == 5)
    assert handler.messages[:4] == ["test", "test 0", "test 1", "test 2"]
    assert handler.messages[4].startswith("7 log records were dropped")


async def test_records_pass_while_others_are_dropped(
    tmp_path: Path, handler: Gated, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reports of drops do not crowd out the queue, even if more is dropped during each of them."""
    monkeypatch.setattr("raftstore.system.log_queue.LOG_QUEUE_MAX", 3)
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True) as node:

        def flood(record: logging.LogRecord) -> bool:
            if len(handler.messages) < 20:
                node._bridge.call(lambda: [log.warning("test") for _ in range(5)])
            return True

        handler.addFilter(flood)
        handler.go_on.set()
        await on_loop(node, lambda: log.warning("test"))
        await until(lambda: len(handler.messages) > 20)
    assert "test" in handler.messages[15:20]


async def test_the_programs_configuration_applies(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Levels, filters, handlers of child loggers and propagation work as without the queue."""
    child, own, filtered = logging.getLogger("raftstore.transport"), Gated(), []
    own.go_on.set()
    monkeypatch.setattr(child, "handlers", [own])
    monkeypatch.setattr(child, "propagate", False)
    monkeypatch.setattr(child, "filters", [lambda record: filtered.append(record.msg) or record.msg != "test no"])
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True) as node:
        await on_loop(node, lambda: (child.warning("test yes"), child.warning("test no"), child.debug("test low")))
        await on_loop(node, lambda: log.warning("test root"))
    assert (own.messages, filtered) == (["test yes"], ["test yes", "test no"])
    (record,) = (record for record in caplog.records if record.msg.startswith("test"))
    assert (record.msg, record.threadName) == ("test root", "raftstore-vpn-1")


async def test_a_handler_that_raises_does_not_stop_logging(
    tmp_path: Path, handler: Gated, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken = logging.getLogger("raftstore.transport")
    monkeypatch.setattr(broken, "handlers", [logging.Handler()])  # Its `emit` raises NotImplementedError.
    handler.go_on.set()
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True) as node:
        await on_loop(node, lambda: (broken.warning("lost"), log.warning("test")))
    assert handler.messages == ["test"]


@pytest.mark.real_clock
def test_a_forked_child_has_a_log_of_its_own(tmp_path: Path, handler: Gated) -> None:
    """It does not repeat what the parent has queued, and its own node logs."""

    async def parent() -> int:
        async with LocalNode(config_in(tmp_path / "parent"), "vpn-1", insecure=True, own_thread=False):
            log.warning("test 1")
            log.warning("test 2")
            await until(handler.is_called.is_set)
            pid = os.fork()
            if pid == 0:
                try:
                    os._exit(child())
                finally:
                    os._exit(2)
            handler.go_on.set()
        return pid

    def child() -> int:
        handler.go_on, handler.is_called = threading.Event(), threading.Event()
        handler.go_on.set()
        log.warning("test direct")
        with blocking_node(config_in(tmp_path / "child")) as node:
            node._node._bridge.call(lambda: log.warning("test queued"))
        return 0 if handler.messages == ["test direct", "test queued"] else 1

    for name in ("parent", "child"):
        (tmp_path / name).mkdir()
    assert os.waitpid(asyncio.run(parent()), 0)[1] == 0
    assert handler.messages == ["test 1", "test 2"]
