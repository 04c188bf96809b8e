"""Checks during the run that a handle's `reason`, `move` and `is_final` agree with what was asked of its node.

What was asked is taken from the calls and their operations, and not from what the node has concluded. The node's copy
of each handle leaves what it was `told` in its event `host_made`, so that a server can compare its own.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from jepsen_like.sim.callers.call_watch import watch
from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.world import World
from raftstore import EndReason
from raftstore.core.hand_over_messages import ROWS_LEVEL, HandOverRequest
from raftstore.core.proposals import Request
from raftstore.host.handle import BaseHandle
from raftstore.node.calls.call import Call, Release, Wait
from raftstore.node.handles.entries import HandleEntry
from raftstore.node.handles.login import Login
from raftstore.node.serving.departures import Cause, Departure
from raftstore.protocol import ops

ALWAYS_FINAL = ("LOGOUT", "NEW_LOGIN", "TTL_EXPIRED")
OWN_TO_A_WORKER = ("DETACHED", "LEASE_LAPSED")  # A worker and its node may each come to these by themselves.


class Told(NamedTuple):
    """What a handle says about its end."""

    reason: str | None
    is_final: bool = False
    cause: str | None = None
    node_id: str | None = None
    public_address: str | None = None


def told(handle: BaseHandle) -> Told:
    """Return what the handle says now."""
    move = handle.move
    where = () if move is None else (move.cause, move.node_id, move.public_address)
    return Told(handle.reason, handle.is_final, *where)


def check_told(world: World, name: str, handle: BaseHandle, made: int) -> None:
    """Check a server's ended handle, which its node has made in the event with this index."""
    own, at_node = told(handle), world.history[made]["value"].get("told")
    is_comparable = at_node is not None and at_node[0] == own.reason and own.reason not in OWN_TO_A_WORKER
    if is_comparable and own != tuple(at_node):
        world.violation("handles", f"{name} says {own}, but its node has said {at_node}")
    elif (own.reason == "MOVED") != (own.node_id is not None) or (own.reason in ALWAYS_FINAL and not own.is_final):
        world.violation("handles", f"{name} contradicts itself with {own}")
    elif (own.reason in EndReason) != isinstance(own.reason, EndReason):
        world.violation("handles", f"{name} has the reason {own.reason}, but not as a member of EndReason")


class EndWatch:
    """Watches all processes of a run with hosts."""

    def __init__(self, world: World) -> None:
        self._world = world
        # The requests of logins, and whether the protocol level could certainly say so.
        self._logins: dict[tuple[object, ...], bool] = {}
        self._requests: WeakKeyDictionary[Departure, Request] = WeakKeyDictionary()

    def started(self, process: Process) -> None:
        """Watch this process too."""
        runtime: Any = process.node._runtime
        runtime.registry.open = partial(self._opened, runtime.registry.open)
        runtime.releaser.wait_for_turn = partial(self._queued, runtime.releaser.wait_for_turn)
        runtime.departures.begin = partial(self._begun, process, runtime.departures.begin)
        process.on_call.append(partial(self._called, process))

    def _opened(self, make: Callable[..., HandleEntry], *arguments: Any) -> HandleEntry:
        made = len(self._world.history)  # `steps.py` records the handle first.
        entry = make(*arguments)
        fields = self._world.history[made]["value"]
        entry.handle._waiters.append(lambda: fields.setdefault("told", list(told(entry.handle))))
        return entry

    def _queued(self, wait: Callable[..., Any], departure: Departure, request: Request) -> Any:
        self._requests[departure] = request
        return wait(departure, request)

    def _called(self, process: Process, call: Call[Any]) -> None:
        def note(wait: Wait) -> None:
            if isinstance(wait, Release):
                self._logins[_key(process.node_id, wait.request)] = process.core.raft.journal.level >= ROWS_LEVEL

        if isinstance(call, Login):
            watch(call, note)

    def _begun(self, process: Process, begin: Callable[..., None], departure: Departure, *more: Any) -> None:
        runtime, session_id = process.runtime, departure.session_id
        entry = runtime.registry.index.live.get(session_id)
        was_live = entry is not None and entry.handle.reason is None and runtime.owned.owns(session_id)
        begin(departure, *more)
        if not was_live or process.life.is_dead:
            return
        said, expected = told(entry.handle), self._expected(process, departure, entry)
        self._world.reached[f"handle told {said.cause or ('its life ends' if said.is_final else 'no more')}"] += 1
        if said not in expected:
            self._world.violation("handles", f"{session_id} at {process.name} was told {said}, and not {expected[0]}")

    def _expected(self, process: Process, departure: Departure, entry: HandleEntry) -> list[Told]:
        if departure.cause is Cause.STOP:
            return [Told("NODE_STOPPING", is_final=entry.bound.policy == "terminate")]
        if departure.askers:
            return self._expected_of_askers(process, departure)
        request = self._requests[departure]
        if request.op is ops.freeze:
            cause = "DRAIN" if request.field("reason") == "DRAIN" else "MIGRATION"
            return [_moved(process, cause, request.field("to"), is_final=False)]
        return [Told(request.field("reason"), is_final=request.op is ops.terminate)]

    def _expected_of_askers(self, process: Process, departure: Departure) -> list[Told]:
        """Return all that the handle may be told. A login that was asked for below level 6 may count as a roam.

        Allowed by docs/reference/hosts.md, "Why a handle ends": "Below protocol level 6, a login at another node looks
        like a roam."
        """
        askers = departure.askers.values()
        logins = [self._logins[key] for one in askers if (key := _key(one.node_id, one.request)) in self._logins]
        displaced = [Told("NEW_LOGIN", is_final=True)] if logins else []
        if any(logins):
            return displaced
        ends = [one.request.end_reason for one in askers if one.request.end_reason]
        if takers := [one.node_id for one in askers if not one.request.end_reason]:
            return [_moved(process, "ROAM", takers[0], is_final=bool(ends)), *displaced]
        return [Told(ends[0], is_final=True)]


def _key(node_id: str, request: HandOverRequest) -> tuple[object, ...]:
    """Return what tells a request from all others, also from those of the node's other processes."""
    return node_id, request.session_id, request.number, request.deadline_ms


def _moved(process: Process, cause: str, node_id: str, *, is_final: bool) -> Told:
    return Told("MOVED", is_final, cause, node_id, process.core.replica.machine.cluster_map.public_address(node_id))
