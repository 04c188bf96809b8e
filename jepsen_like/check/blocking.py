"""A check driven step by step from a test. Methods block, and a background thread keeps checking between calls."""

import asyncio
import contextlib
import threading
from collections.abc import Callable, Coroutine, Mapping
from pathlib import Path
from typing import Any, Self

from jepsen_like import store as runs
from jepsen_like.check import record
from jepsen_like.check.gateways import NODES, home_of
from jepsen_like.check.outcome import Outcome
from jepsen_like.check.run import Check, Found
from jepsen_like.check.subject import Entry, Probe, make_subject
from jepsen_like.check.user_code import CouldNotCheck
from jepsen_like.scratch import scratch_directory
from raftstore import Gateway, Node


class Convicted(AssertionError):  # noqa: N818 - an outcome
    """The gateway violated a guarantee. The message names the guarantee and the likely mistake."""


class GatewayCheck:
    """Three monitored gateways, for a test that defines its own fault schedule. For example::

        with GatewayCheck(MyGateway) as check:
            check.add("alice")
            first = check.wait_served("alice")
            check.crash(first)
            check.wait_served("alice", away_from=first)

    The arguments correspond to the options of the `check` command. `gate=False` runs a hook without a gate. Other
    processes import `gateway`, so it must be defined at the top level of a module. Leaving the block calls `verify`.

    Every method raises `Convicted` as soon as a guarantee is violated, and `CouldNotCheck` if no verdict is possible.
    Either one ends the check, and leaves its report and logs in `store`.
    """

    nodes = NODES  #: The ids of the three nodes.

    def __init__(
        self,
        gateway: Callable[[Node], Gateway] | str | None = None,
        *,
        hook: str | Path | None = None,
        gate: bool = True,
        probe: Probe | str | None = None,
        entry: Entry | None = None,
        timing: Mapping[str, int] | None = None,
        store: str | Path = "store",
    ) -> None:
        self._subject = make_subject(gateway, hook=hook, gate=gate, probe=probe, entry=entry, timing=timing)
        self._store = Path(store)
        self._cleanup = contextlib.ExitStack()
        self._is_running = False
        self._check: Check
        self._loop: asyncio.AbstractEventLoop

    def __enter__(self) -> Self:
        try:
            self._check = Check(self._subject, self._cleanup.enter_context(scratch_directory()))
            self._loop = asyncio.new_event_loop()
            self._cleanup.callback(self._loop.close)
            thread = threading.Thread(target=self._loop.run_forever, name="gateway-check", daemon=True)
            thread.start()
            self._cleanup.callback(thread.join)
            self._cleanup.callback(self._loop.call_soon_threadsafe, self._loop.stop)
            self._is_running = True
            self._wait(self._check.start())
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, *_rest: object) -> None:
        __tracebackhide__ = True
        try:
            if kind is None and self._is_running:
                self.verify()
        finally:
            self.close()

    # --- clients ------------------------------------------------------------------------------------------------------
    def add(self, client: str, entry: bytes | None = None) -> None:
        """Add a client. Without `entry`, its entry is generated like the others."""
        self._do(self._check.add, client, entry)

    def change(self, client: str, entry: bytes | None = None) -> None:
        """Change a client's entry, by default to the next numbered one. `wait_served` then waits for the new entry."""
        self._do(self._check.change, self._client(client), entry)

    def move(self, client: str, to: str) -> None:
        """Move a client, and wait until the gateway `to` serves it."""
        self._do(self._check.move, self._client(client), self._node(to))

    def remove(self, client: str) -> None:
        """Remove a client, and wait until the removal is committed."""
        self._do(self._check.remove, self._client(client))

    def wait_served(self, client: str, *, at: str | None = None, away_from: str | None = None) -> str:
        """Wait until a gateway serves the client, and return its node's id."""
        among = NODES if at is None else (self._node(at),)
        others = tuple(node for node in among if away_from is None or node != self._node(away_from))
        return self._do(self._check.wait_served, self._client(client), others)

    # --- faults -------------------------------------------------------------------------------------------------------
    def crash(self, node: str) -> None:
        """Kill the node's process with SIGKILL. Its child processes keep running."""
        self._do(self._check.faults.crash, self._node(node))

    def drain(self, node: str) -> None:
        """Move the node's clients away, and shut it down gracefully."""
        self._do(self._check.faults.drain, self._node(node))

    def restart(self, node: str) -> None:
        """Restart a crashed or drained node, without waiting for it to be ready."""
        self._do(self._check.faults.restart, self._node(node))

    def pause(self, node: str) -> None:
        """Stop the node's process with SIGSTOP."""
        self._do(self._check.faults.pause, self._node(node))

    def resume(self, node: str) -> None:
        """Resume a paused process."""
        self._do(self._check.faults.resume, self._node(node))

    def cut_off(self, node: str) -> None:
        """Cut the links between this node and the others. Its clients still reach it."""
        self._do(self._check.faults.cut_off, self._node(node))

    def reconnect(self, node: str) -> None:
        """Restore a node's links."""
        self._do(self._check.faults.reconnect, self._node(node))

    def heal(self) -> None:
        """Heal all faults, and wait until all gateways are ready and serve exactly the current clients."""
        self._do(self._check.faults.end_all)
        self._do(self._check.settle)

    # --- the end ------------------------------------------------------------------------------------------------------
    def directory(self, node: str) -> Path:
        """Return the directory that this node's data path finds in RAFTSTORE_CHECK_DIR."""
        return home_of(self._check.gateways.directory, self._node(node))

    def verify(self) -> str:
        """Heal all faults, check the whole run, and stop. Returns the verdict as text if the gateway is valid."""
        __tracebackhide__ = True
        self._do(self._check.finish)
        self.close()
        return Outcome(self._check).text()

    def close(self) -> None:
        """Stop all processes without a verdict."""
        with self._cleanup:
            self._stop()

    def _stop(self) -> None:
        if self._is_running:
            self._is_running = False
            asyncio.run_coroutine_threadsafe(self._check.close(), self._loop).result()

    def _node(self, node: str) -> str:
        if node not in NODES:
            raise ValueError(f"unknown node {node!r}; use one of {', '.join(NODES)}")
        return node

    def _client(self, client: str) -> str:
        if client not in self._check.wanted:
            raise ValueError(f"unknown client {client!r}; add it first")
        return client

    def _do[T](self, work: Callable[..., Coroutine[Any, Any, T]], *arguments: Any) -> T:
        __tracebackhide__ = True
        if not self._is_running:
            raise RuntimeError("this check has ended")
        return self._wait(self._check.watched(work(*arguments)))

    def _wait[T](self, work: Coroutine[Any, Any, T]) -> T:
        __tracebackhide__ = True
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            return future.result()
        except Found:
            outcome = Outcome(self._check)
        except CouldNotCheck as problem:
            outcome = Outcome(self._check, str(problem))
        except ValueError:
            raise  # The test passed a bad argument, and may continue.
        except BaseException:  # such as Ctrl-C, or the timeout of a test
            future.cancel()
            self.close()
            raise
        with self._cleanup:
            self._stop()
            page = record.write(outcome, runs.make_directory(self._store, "check"))
        text = f"{outcome.text(verdict_first=True)}\nWho served whom when: {page}"
        raise Convicted(text) if outcome.valid is False else CouldNotCheck(text)
