"""The process that runs one node with the user's gateway or hook, and journals the data path's activity.

`python -m jepsen_like.check.node_process ORDER` runs until SIGTERM. `gateways.py` writes the order, which is JSON.
"""

import asyncio
import contextlib
import inspect
import json
import signal
import sys
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from jepsen_like.check.extra_calls import ExtraCalls
from jepsen_like.check.hook_process import CheckedHook
from jepsen_like.check.journal import JournalWriter, noted_call, now_ns, sum_of
from jepsen_like.check.loop_watch import watch_loop
from jepsen_like.check.user_code import CouldNotCheck, explain, load
from raftstore import ClusterConfig, Gateway, Node, Session, calm_collector
from raftstore.gate import Gate
from raftstore.gateway import UserSpaceGate
from raftstore.gateway.api import SubclassPath, engine_of
from raftstore.hook.gateway import Hook
from raftstore.hook.places import GatedPlace
from raftstore.service import configure_logging
from raftstore.stand_in import StandInGate, deadline_file

SAMPLE_S = 0.05  # between two calls of `endpoints`
TICK_S = 0.1
JOIN_WAIT_MS = 86_400_000  # A node that starts while it is cut off waits until the check ends.


def note_deadlines(gate: Gate, journal: JournalWriter) -> None:
    """Journal every change of a gate's deadline. The journal never shows it open for longer than it was."""
    move = gate.open_until

    def open_until(boottime_ns: int, version: int = 0) -> None:
        before_ns = gate.deadline_ns
        if boottime_ns < before_ns:
            journal.note("gate", until=boottime_ns)
        move(boottime_ns, version)
        if boottime_ns > before_ns:
            journal.note("gate", until=boottime_ns)

    gate.open_until = open_until  # type: ignore[method-assign]  # The user's code may hold this very object.


class WatchedGate(StandInGate):
    """A stand-in gate that journals when it is attached, and until when it is open."""

    def __init__(self, journal: JournalWriter, path: Path, name: str, *, is_attached: bool) -> None:
        super().__init__(path, name, is_attached=is_attached)
        self._journal = journal
        note_deadlines(self, journal)
        if is_attached:
            journal.note("attach")

    def _attach(self, device: str, use: str, programs: dict[str, str], **values: int) -> None:
        self._journal.note("attach")
        super()._attach(device, use, programs, **values)


class WatchedDataPath(SubclassPath):
    """Intercepts the library's calls to the user's gateway. The gateway's calls to itself bypass it."""

    def __init__(self, gateway: Gateway, journal: JournalWriter) -> None:
        super().__init__(gateway)
        self._journal = journal
        self._asking = asyncio.Lock()  # In production, `endpoints` calls never overlap.
        self._has_changed = asyncio.Event()
        self._extra = ExtraCalls(gateway, journal, self.endpoints)

    async def _call(self, method: str, *arguments: object) -> Any:
        result = getattr(self._gateway, method)(*arguments)
        if not inspect.isawaitable(result):
            raise TypeError(f"`{method}` must be an `async def`")
        return await result

    async def carry(self, session: Session, entry: bytes) -> None:
        self._extra.note_carry(session.session_id)
        await self._carry(session, entry, is_extra=False)
        await self._extra.repeat_carry(session, partial(self._carry, session, entry, is_extra=True))

    async def _carry(self, session: Session, entry: bytes, *, is_extra: bool) -> None:
        client = session.session_id
        with noted_call(self._journal, "carry", client, session.as_dict(), entry_sum=sum_of(entry), is_extra=is_extra):
            await self._call("carry", session, entry)
        self._has_changed.set()

    async def release(self, session_id: str) -> None:
        await self._release(session_id, is_extra=False)
        self._extra.note_release(session_id)

    async def _release(self, session_id: str, *, is_extra: bool) -> None:
        with noted_call(self._journal, "release", str(session_id), is_extra=is_extra):
            await self._call("release", session_id)
        self._has_changed.set()

    async def release_absent(self, *, is_first_process: bool) -> None:
        """Make the extra calls of `release`."""
        await self._extra.release_absent(partial(self._release, is_extra=True), is_first_process=is_first_process)

    async def endpoints(self) -> Mapping[str, str | None]:
        async with self._asking:
            asked_ns = now_ns()
            try:
                found = await self._call("endpoints")
                if not isinstance(found, Mapping):
                    raise TypeError(f"`endpoints` must return a mapping, not a {type(found).__name__}")
            except Exception as problem:
                self._journal.note("error", what="endpoints", client=None, text=explain(problem))
                raise
            self._journal.note("listed", asked=asked_ns, clients=[str(name) for name in found])
            return found

    async def prepare(self) -> None:
        await self._call("prepare")

    async def close(self) -> None:
        await self._call("close")

    async def sample(self) -> None:
        """Poll `endpoints` periodically, and immediately after each change."""
        while True:
            self._has_changed.clear()
            with contextlib.suppress(Exception):  # already journaled
                await self.endpoints()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SAMPLE_S):
                    await self._has_changed.wait()


async def _make_gateway(node: Node, maker: Callable[..., Any], journal: JournalWriter) -> Gateway:
    gateway = maker(node)
    if inspect.isawaitable(gateway):
        gateway = await gateway
    if not isinstance(gateway, Gateway):
        raise CouldNotCheck(f"the function returned {gateway!r}, which is not a raftstore.Gateway")
    try:
        engine = engine_of(gateway)
    except KeyError:
        raise CouldNotCheck(f"{type(gateway).__name__}.__init__ must call super().__init__(node)") from None
    engine.data_path = engine.installed.data_path = WatchedDataPath(gateway, journal)
    deadline = engine.deadline
    asked_for = deadline.open_gate
    if isinstance(asked_for, UserSpaceGate):
        note_deadlines(asked_for, journal)
        journal.note("attach")
    elif asked_for is not None:  # The stand-in also replaces a user's own function, which therefore goes unchecked.
        is_stand_in = isinstance(asked_for, partial) and asked_for.func is StandInGate
        deadline.open_gate = partial(WatchedGate, journal, deadline_file(node), is_attached=is_stand_in)
    in_user_space = isinstance(asked_for, UserSpaceGate)
    journal.note("start", gate=asked_for is not None, in_user_space=in_user_space, prefix=gateway.prefix)
    return gateway


def _make_hook(node: Node, program: str, journal: JournalWriter, *, has_gate: bool) -> Hook:
    open_gate = partial(WatchedGate, journal, deadline_file(node), is_attached=False)
    hook = CheckedHook(node, program, [GatedPlace("tun0")] if has_gate else [], open_gate, journal)
    journal.note("start", gate=has_gate, prefix="")
    return hook


async def _start(node: Node, order: Mapping[str, Any], journal: JournalWriter) -> Gateway | Hook:
    """Start a hook as `raftstore run` does, and a gateway once its node holds its lease."""
    serving: Gateway | Hook
    if order["hook"]:
        serving = _make_hook(node, order["hook"], journal, has_gate=order["hook_has_gate"])
        await node.start(wait_ms=None)
    else:
        maker = load(order["gateway"])
        await node.start(wait_ms=JOIN_WAIT_MS)
        serving = await _make_gateway(node, maker, journal)
    await serving.start()
    return serving


async def _tick(serving: Gateway | Hook, journal: JournalWriter) -> None:
    node = serving.node
    while True:
        clients = serving.clients if isinstance(serving, Gateway) else dict(node._runtime.owned.held())
        owns = {client: epoch for client in clients if (epoch := node.owned_epoch(client)) is not None}
        journal.note("tick", has_lease=node.lease_until_ns > now_ns(), why_not=serving.why_not_serving(), owns=owns)
        await asyncio.sleep(TICK_S)


async def _serve(order: Mapping[str, Any], journal: JournalWriter) -> None:
    # A hook must run on the loop of its node.
    node = Node(ClusterConfig.load(order["config"]), order["node"], own_thread=not order["hook"])
    try:
        serving = await _start(node, order, journal)
    except (Exception, SystemExit) as problem:
        journal.note("failed", text=str(problem) if isinstance(problem, CouldNotCheck) else explain(problem))
        await node.stop()
        return
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    tasks: list[asyncio.Task[Any]] = [asyncio.create_task(_tick(serving, journal))]
    if isinstance(serving, Gateway) and isinstance(data_path := engine_of(serving).data_path, WatchedDataPath):
        tasks.append(asyncio.create_task(data_path.sample()))
        tasks.append(asyncio.create_task(data_path.release_absent(is_first_process=journal.is_first)))
        watch_loop(journal)
    if isinstance(serving, CheckedHook):
        tasks.append(asyncio.create_task(serving.sample()))
    failed = asyncio.create_task(serving.wait_failed())
    stopped = asyncio.create_task(stop.wait())
    await asyncio.wait((failed, stopped), return_when=asyncio.FIRST_COMPLETED)
    if failed.done():
        journal.note("gave-up", text=str(failed.exception() or failed.result()))
    for task in (*tasks, failed, stopped):
        task.cancel()
    try:
        await serving.stop()
    except Exception as problem:
        journal.note("error", what="close", client=None, text=explain(problem))


def main() -> None:
    order = json.loads(sys.argv[1])
    sys.path[:] = order["path"]
    configure_logging(order["node"], "info", "text")
    calm_collector()
    asyncio.run(_serve(order, JournalWriter(Path(order["journal"]))))


if __name__ == "__main__":
    main()
