"""A worker's handles, from the node's message to their release.

A new handle is held back until the worker has a valid deadline, because it would otherwise never be live. It
also waits for the release of its session's previous handle, because the node does not wait for a worker that it has
given up on.

An arrival inherits the veto of a previous handle whose release has failed. If it ends while it waits, it is therefore
not simply confirmed: the application gets it as an ended handle, and releases the previous one in its place.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from enum import StrEnum, auto
from functools import partial

from raftstore.client.reading import session_from
from raftstore.host.end_reasons import LIVES_ON, Outlook
from raftstore.host.handle import DETACHED, BaseHandle, MakeHandle, Writes
from raftstore.host.notices import Notice
from raftstore.host.worker.application import WORKER_STOPPING, Application
from raftstore.host.worker.link import NodeLink
from raftstore.protocol.worker_wire import Message
from raftstore.system.bridge import Bridge
from raftstore.system.log_fields import about
from raftstore.system.wording import counted

log = logging.getLogger("raftstore.worker")

LEASE_LAPSED = "LEASE_LAPSED"
CONNECTION_LOST = "CONNECTION_LOST"
TTL_EXPIRED = "TTL_EXPIRED"

Deliver = Callable[[BaseHandle | None], object]  # receives the handle, or None if it ended before the program saw it


class State(StrEnum):
    """Where a handle is in its life at the worker."""

    WAITING = auto()  # for a deadline, or for the release of the previous handle
    UNSEEN = auto()  # It ended while it waited, so there was nothing to release.
    SERVED = auto()  # The program has it.
    RELEASING = auto()  # `on_release` is running or pending.
    ANSWERED = auto()  # `on_release` has returned or failed. After a failure, the node may ask again.


NEXT_STATES: dict[State, tuple[State, ...]] = {
    State.WAITING: (State.SERVED, State.UNSEEN),
    State.UNSEEN: (),
    State.SERVED: (State.RELEASING,),
    State.RELEASING: (State.ANSWERED,),
    State.ANSWERED: (State.RELEASING,),
}


@dataclass(eq=False, slots=True)
class Remote:
    """What a handle needs for its writes, also after its release. Any thread may read it."""

    link: NodeLink
    number: int
    state: State = State.WAITING
    is_logged_out: bool = False

    @property
    def is_releasing(self) -> bool:
        """Whether its release is running or pending."""
        return self.state is State.RELEASING

    @property
    def was_asked(self) -> bool:
        """Whether its release has ever begun."""
        return self.state in (State.RELEASING, State.ANSWERED)


@dataclass(eq=False, slots=True)
class Held:
    """A handle, until the node has been notified of its release."""

    handle: BaseHandle
    remote: Remote
    vetoed: Held | None = None  # the previous handle whose veto an arrival inherits, while it waits
    notice: Notice | None = None  # the last one, which waits until the program has the handle
    is_confirmed: bool = False
    is_referenced: bool = True  # until the node has been told that the program has let go of it

    @property
    def link(self) -> NodeLink:
        """The connection on which the node has opened it."""
        return self.remote.link

    @property
    def number(self) -> int:
        """Its name on that connection."""
        return self.remote.number

    def move_to(self, state: State) -> None:
        """Make a transition."""
        assert state in NEXT_STATES[self.remote.state], (self.remote.state, state)
        self.remote.state = state


class HeldHandles:
    """Used only on the connection's loop, which is that of `bridge`. It observes each connection in turn.

    It keeps each session's newest SERVED handle in `newest`, which other threads read.
    """

    def __init__(
        self, make_handle: MakeHandle, writes: Writes, bridge: Bridge, application: Application, newest: dict[str, Held]
    ) -> None:
        self._make_handle = make_handle
        self._writes = writes
        self._bridge = bridge
        self._application = application
        self._by_number: dict[tuple[NodeLink, int], Held] = {}
        # One index for each state that an event must find quickly.
        self._waiting: dict[Held, Deliver] = {}
        self._served: dict[Held, None] = {}
        self._newest = newest
        self._releasing: dict[str, list[Held]] = {}  # by session, with the new handles that wait for the release
        self._failed: dict[str, Held] = {}  # by session, the ANSWERED handle whose `on_release` may be retried
        self._is_stopping = False
        self.has_answered = asyncio.Event()  # set whenever a release has ended
        self.confirmed = 0  # how many handles this worker has released
        self.values_sent = 0  # how many last values it has given to the node
        self.values_lost = 0  # how many it could not, for lack of a connection
        self.expired_in_stop = 0  # how many sessions have expired while the stop was releasing them
        # By session, the context of a call in flight. It tells `CallbackThreads` which callback waits for a release.
        self.contexts: dict[str | None, Context] = {}

    @property
    def releasing(self) -> int:
        """How many releases are running or pending."""
        return len(self._releasing)

    @property
    def unreleased(self) -> int:
        """How many handles have not been released."""
        return len(self._by_number)

    def keys(self) -> list[tuple[NodeLink, int]]:
        """Return the connection and the number of each handle that has not been released."""
        return list(self._by_number)

    def served(self, link: NodeLink, number: int) -> Held | None:
        """Return a handle if the program has it, and it has not been asked to release it."""
        held = self._by_number.get((link, number))
        return held if held in self._served else None

    def is_being_released(self, session_id: str | None) -> bool:
        """Return whether a release of this session is running or pending."""
        return session_id in self._releasing

    def is_stuck(self) -> bool:
        return self._application.is_stuck()

    # --- new handles -----------------------------------------------------------------------------------------------
    def open(self, link: NodeLink, message: Message, deliver: Deliver, vetoed: Held | None = None) -> None:
        """Create the handle that a message describes, and deliver it as soon as the program may serve it."""
        handle = self._make_handle(session_from(message["session"]), link.holds, self._writes)
        remote = handle._remote = Remote(link, message["handle"])
        held = self._by_number[link, remote.number] = Held(handle, remote, vetoed)
        self._waiting[held] = deliver
        if self._is_stopping:
            self.end(held, WORKER_STOPPING)
        else:
            self._deliver(held)

    def _deliver(self, held: Held) -> None:
        ended_for = None if held.vetoed is None else held.handle.reason
        if held.remote.state is not State.WAITING or not (ended_for or held.link.holds()):
            return
        if (successors := self._releasing.get(held.handle.session_id)) is not None:
            successors.append(held)
            return
        deliver = self._waiting.pop(held)
        if failed := self._failed.get(held.handle.session_id):  # Another attempt could tear down the new binding.
            self._forget(failed)
        vetoed, held.vetoed = failed or held.vetoed, None
        if vetoed is not None and not vetoed.is_confirmed and deliver == self._announce:
            deliver = partial(self._announce, vetoed=vetoed.handle)
        held.move_to(State.SERVED)
        self._served[held] = None
        self._newest[held.handle.session_id] = held
        deliver(held.handle)
        if ended_for:
            self.end(held, ended_for)
        elif held.notice is not None:
            self.noticed(held.link, held.number, held.notice)

    def arrived(self, link: NodeLink, event: Message) -> None:
        self.open(link, event, self._announce, self._failed.get(event["session"]["session_id"]))

    def _announce(self, handle: BaseHandle | None, vetoed: BaseHandle | None = None) -> None:
        if handle is not None:
            self._application.announce(handle, vetoed)

    def drop(self, handle: BaseHandle) -> None:
        """Close a handle that the program does not want, in the background."""
        if handle:
            handle._end(DETACHED)
            handle._remote.link.request({"op": "close", "handle": handle._remote.number}, lambda _: None)

    # --- connection events -----------------------------------------------------------------------------------------
    def ended(self, link: NodeLink, number: int, reason: str, outlook: Outlook) -> None:
        held = self._by_number.get((link, number))
        if held is not None:  # Otherwise the confirmation crossed this event in flight.
            self.expired_in_stop += reason == TTL_EXPIRED and held.handle.reason == WORKER_STOPPING
            self.end(held, reason, outlook)

    def noticed(self, link: NodeLink, number: int, notice: Notice) -> None:
        if (held := self._by_number.get((link, number))) is not None:
            held.notice = notice
            if held.remote.state is State.SERVED:
                self._bridge.send_answers()  # The caller must get its handle before `on_notice` does.
                self._application.give_notice(held.handle, notice)

    def forget(self, link: NodeLink, number: int) -> None:
        if held := self._by_number.get((link, number)):
            self._forget(held)

    def lapsed(self, link: NodeLink) -> None:
        live = [held for held in self._served if held.handle.reason is None]
        if live:
            message = "this worker's deadline has passed, because %s, so it loses %s"
            log.warning(message, link.why_lapsed(), _named(live), extra=about(live[0] if len(live) == 1 else None))
        for held in live:
            self.end(held, LEASE_LAPSED)

    def renewed(self, link: NodeLink) -> None:
        for held in list(self._waiting):
            self._deliver(held)

    def disconnected(self, link: NodeLink) -> None:
        if live := [held for held in self._served if held.handle.reason is None]:
            message = "this worker's connection to its node has ended, so it loses %s"
            log.warning(message, _named(live), extra=about(live[0] if len(live) == 1 else None))
        for held in [held for held in self._by_number.values() if held.link is link]:
            self.end(held, CONNECTION_LOST)

    def begin_stop(self) -> list[Held]:
        """End the handles that arrive from now on, and return the others. Pass each to `end_for_stop`."""
        self._is_stopping = True
        return list(self._by_number.values())

    def end_for_stop(self, held: Held) -> None:
        """End a handle, unless it was released in the meantime."""
        if (held.link, held.number) in self._by_number:
            self.end(held, WORKER_STOPPING)

    # --- releases --------------------------------------------------------------------------------------------------
    def end(self, held: Held, reason: str, outlook: Outlook = LIVES_ON) -> None:
        """End the handle, have the application release it unless it is doing so, and then notify the node."""
        held.handle._end(reason, outlook)
        match held.remote.state:
            case State.WAITING if held.vetoed is not None:
                self._deliver(held)
            case State.WAITING:
                held.move_to(State.UNSEEN)
                deliver = self._waiting.pop(held)
                self._confirm(held, None)
                deliver(None)
            case State.SERVED:
                del self._served[held]
                if self._newest.get(held.handle.session_id) is held:
                    del self._newest[held.handle.session_id]
                self._begin_release(held)
            case State.ANSWERED:
                self._begin_release(held)

    def _begin_release(self, held: Held) -> None:
        def confirm(value: bytes | None, problem: str | None) -> None:
            with suppress(RuntimeError):  # The host has stopped.
                self._bridge.inbox.post(partial(self._end_release, held, value, problem))

        def repeat() -> None:
            with suppress(RuntimeError):
                self._bridge.inbox.post(partial(self._repeat_release, held))

        session_id = held.handle.session_id
        held.move_to(State.RELEASING)
        self._releasing.setdefault(session_id, [])
        self._bridge.send_answers()  # The caller must get its handle before `on_release` does.
        self._application.release(held.handle, confirm, repeat, self.contexts.get(session_id))

    def _repeat_release(self, held: Held) -> None:
        """Lift a veto without being asked, because its callback has succeeded after all."""
        if self._failed.get(held.handle.session_id) is held and held.remote.state is State.ANSWERED:
            self._begin_release(held)

    def _end_release(self, held: Held, value: bytes | None, problem: str | None) -> None:
        held.move_to(State.ANSWERED)
        self.has_answered.set()
        if problem is None:
            self._confirm(held, value)
        else:
            self._veto(held, problem)
        for successor in self._releasing.pop(held.handle.session_id, ()):
            self._deliver(successor)

    def _confirm(self, held: Held, value: bytes | None) -> None:
        if value is not None and not held.link.is_connected:
            message = "the last value of session %s was not saved, because the connection to the node is lost"
            log.warning(message, held.handle.session_id)
            self.values_lost += 1
        elif value is not None:
            self.values_sent += 1
        held.is_confirmed = True
        self.confirmed += 1
        held.link.confirm(held.number, held.handle.session_id, value)
        self._forget(held)

    def _veto(self, held: Held, problem: str) -> None:
        held.link.send({"op": "released", "handle": held.number, "problem": problem})
        if held.link.is_connected and (held.link, held.number) in self._by_number:
            self._failed[held.handle.session_id] = held
        else:  # The node will not retry.
            self._forget(held)

    def _forget(self, held: Held) -> None:
        if self._failed.get(held.handle.session_id) is held:
            del self._failed[held.handle.session_id]
        self._by_number.pop((held.link, held.number), None)


def _named(lost: list[Held]) -> str:
    return f"session {lost[0].handle.session_id}" if len(lost) == 1 else counted(len(lost), "session")
