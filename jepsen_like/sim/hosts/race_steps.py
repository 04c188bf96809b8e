"""Records what only the nodes see of a race between reconnects. `checkers/races.py` explains the events."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.hosts.steps import record_event
from jepsen_like.sim.hosts.writes import outcome_of, reason_of
from raftstore import RaftstoreError
from raftstore.protocol import ops
from raftstore.store.core.peer_exchange import HandOverRequest
from raftstore.store.core.proposals import Request
from raftstore.store.node.host.binders import Binder, Reconnect


def record_races(process: Process) -> None:
    """Record the hand-overs of this process, and the reconnects of its workers."""
    runtime: Any = process.node._runtime
    runtime.give_up = partial(_give_up, process, runtime.give_up)
    runtime.bindings.serve_worker = partial(_serve_worker, process, runtime.bindings.serve_worker)


def record_reconnects(process: Process, holder: Any) -> None:
    """Record the reconnects of one embedded host or worker."""
    holder._run = partial(_run, process, holder._run)


def _serve_worker(process: Process, serve: Callable[..., None], node: Any, worker: Any, *more: Any) -> None:
    record_reconnects(process, worker)
    serve(node, worker, *more)


def _run(process: Process, run: Callable[..., Any], binder: Binder, *more: Any) -> Any:
    if isinstance(binder, Reconnect):
        _ReconnectRecorder(process, binder)
    return run(binder, *more)


def _give_up(process: Process, give_up: Callable[..., Any], request: Request, *more: Any) -> Any:
    if request.op is ops.freeze and request.deadline_ms is not None:
        session_id = request.field("session_id")
        entry = process.runtime.bindings.index.live.get(session_id)
        has_handle = entry is not None and entry.handle.reason is None
        fields = {"to": request.field("to"), "deadline": request.deadline_ms, "has_handle": has_handle}
        record_event(process, "host_hand_over", session_id, state_version=request.field("expected_version"), **fields)
    return give_up(request, *more)


class _ReconnectRecorder:
    """Follows one call."""

    def __init__(self, process: Process, call: Any) -> None:
        self._process = process
        self._call = call
        self._fields: dict[str, Any] = {
            "binding": call._binding.transport_id,
            "counter": call._nonce,
            "token": None if call._token is None else call._token.hex(),
            "read": None,
            "asked": [],
            "outcome": "info",
            "reason": None,
            "until": None,
        }
        call.run = partial(self._run, call.run)
        call._read = partial(self._read, call._read)
        call._fetch._answer_to = partial(self._ask, call._fetch._answer_to)

    async def _run(self, run: Callable[[int], Awaitable[Any]], timeout_ms: int) -> Any:
        event = record_event(self._process, "host_reconnect", self._call._session_id, **self._fields)
        self._fields = fields = event["value"]
        try:
            entry = await run(timeout_ms)
        except RaftstoreError as problem:
            fields |= {"outcome": outcome_of(problem), "reason": reason_of(problem)}
            raise
        else:
            fields["outcome"] = "ok"
            return entry
        finally:
            fields["until"] = self._process.world.scheduler.now

    async def _read(self, read: Callable[[int], Awaitable[Any]], left_ms: int) -> Any:
        record = await read(left_ms)
        if record is not None and self._fields["read"] is None:
            self._fields["read"] = record.state_version
        return record

    def _ask(self, ask: Callable[..., Any], request: HandOverRequest, owner: str, *more: Any) -> Any:
        self._fields["asked"].append([owner, request.deadline_ms])
        return ask(request, owner, *more)
