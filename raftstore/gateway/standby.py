"""The warm standby: a gateway that serves nobody has all clients in its data path, behind a shut gate.

That suits a mode in which all clients follow one session, the *anchor* (`Steering`). A takeover is then one switch.

| stage | the data path holds | the gate | it ends when |
|---|---|---|---|
| `SERVING` | installed clients, as in every mode | follows the lease | none is left, and another node has the anchor |
| `WARM` | warm clients, whoever owns them | is held shut | this node has the anchor |
| `OPENING` | installed clients, of which some may have to leave | is shut | the gate has opened |

**After a takeover** the gateway announces the anchor at once, and switches when the clients' sessions have come too.
**In a planned move** another gateway still serves the clients. So the warm ones are removed and the gate opens before
the announcement, while nobody waits for that. Then the clients are fetched one by one.

**Why no warm client passes while another gateway may serve it.**

1. The gate shuts before the first one is set, and no lease opens it while it is held (`GateDeadline.hold_shut`).
2. A client counts as warm from before `warm` begins until `cool` has returned. So the count errs on the safe side.
3. The hold ends in the same step in which all warm clients become installed ones. Only those may stay for which `carry`
   could begin at that moment: the node owns them, and their entries are the present ones and have settled.
4. All others must leave. No earlier look counts any more, so the gate opens only when they have left (`deadline.py`).

A process that dies leaves a shut gate. The next one opens it only when all that it finds in the data path has proved to
be its own, or has left. Nobody has to release a warm client, because none of its packets pass.

All this needs a gate that runs first. If it is bypassed (`deadline.py`), all warm clients leave as in step 4.

A client that was served here is released before it becomes a warm one. So no warm client has keys of a session.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable, Mapping
from enum import Enum, auto
from itertools import chain, filterfalse, islice
from typing import NamedTuple, Protocol

from raftstore.gateway.client_table import ClientTable
from raftstore.gateway.deadline import GateDeadline
from raftstore.gateway.health import DataPathHealth
from raftstore.gateway.installed import InstalledClients
from raftstore.gateway.loops import GATE, Loops
from raftstore.gateway.modes.mode import Mode
from raftstore.gateway.sessions import GatewaySessions
from raftstore.gateway_names import NOWHERE
from raftstore.status import GatewayStatus
from raftstore.store.gateway_api import GatewayApi
from raftstore.system.clock import SystemClock
from raftstore.types import Session

WARM_LEVEL = 3  # From this protocol level on, a takeover comes in bulk and all probes have the ports that may pass.
WARM_AT_ONCE = 500  # So many warm clients are set, removed or looked at in one step. Then others get their turn.
WARM_AGAIN_NS = 10 * 10**9  # Warm clients that could not be set or removed are tried again after so long.
FOLLOW_S = 0.5  # how often a gateway looks at its warm clients if nothing has happened
TAKEOVER_POLL_S = 0.005
TAKEOVER_POLLS_MAX = 200  # If a takeover brings no session for so many looks, the gate opens without the missing ones.
STANDBY = "its warm standby"  # what this is called in the log


class StandbyStage(Enum):
    """The table above describes each."""

    SERVING = auto()
    WARM = auto()
    OPENING = auto()


class WarmClient(NamedTuple):
    """What a data path needs for one client."""

    entry: bytes
    remote: str  # as in the binding of its session


class WarmPath(Protocol):
    """What a data path must offer for a warm standby. No two of these calls overlap."""

    async def warm(self, clients: Mapping[str, WarmClient]) -> Collection[str]:
        """Set these clients without calling them, and return those that it has not refused. `endpoints` hides them.

        One that is warm already has the same entry, and only gets its new endpoint.
        """

    async def cool(self, session_ids: Collection[str]) -> None:
        """Return when these warm clients have left. Unknown ones do no harm."""

    def damaged(self) -> Collection[str]:
        """Return the warm clients that were found to be other than they should be, since this was last asked."""

    def switch(self, staying: Mapping[str, str]) -> None:
        """Let `endpoints` and `release` know all warm clients from now on. Those that stay come with their remotes."""

    def call(self) -> None:
        """Call the clients that have stayed, because the gate has opened."""

    def pass_probes_until(self, until_ns: int) -> None:
        """Let nothing but probes through the shut gate until this time."""


class WarmStandby:
    """The warm clients of one gateway. It does nothing unless the data path has a `WarmPath`."""

    def __init__(
        self,
        store: GatewayApi,
        mode: Mode,
        loops: Loops,
        sessions: GatewaySessions,
        deadline: GateDeadline,
        table: ClientTable,
        installed: InstalledClients,
        health: DataPathHealth,
        repair: Callable[[str], None],
    ) -> None:
        self._store = store
        self._node = store.node
        self._mode = mode
        self._loops = loops
        self._sessions = sessions
        self._deadline = deadline
        self._table = table
        self._installed = installed
        self._health = health
        self._repair = repair
        self._anchor = mode.steering().anchor or ""
        self.path: WarmPath | None = None
        self.stage = StandbyStage.SERVING
        self._present: set[str] = set()  # the warm clients that may be in the data path
        self._ready: dict[str, WarmClient] = {}  # those of them that are ready for a switch
        self._outdated: dict[str, None] = {}  # clients to set or to remove
        self._failed: list[str] = []  # the same, but only from `_retry_at_ns` on
        self._retry_at_ns = 0

    def start(self, path: WarmPath | None) -> None:
        """Begin to stand by whenever that is possible. Only the kernel's gate holds warm clients back."""
        self.path = path
        if path is not None and self._anchor and self._deadline.is_in_kernel:
            self._loops.repeat(STANDBY, self._follow, FOLLOW_S)

    # --- what the reconciler and the engine ask and tell --------------------------------------------------------------
    def is_ready_for(self, session_id: str) -> bool:
        """Return whether the client is warm, so that the switch takes care of it if its session comes here."""
        return self._has_current_entry(session_id)

    def may_install(self, session_id: str) -> bool:
        """Return whether the client may be installed now. The gate would drop its handshake initiation."""
        if self.stage is StandbyStage.WARM:
            return session_id == self._anchor and self._is_inheriting()
        return self.stage is StandbyStage.SERVING

    def note_entry(self, session_id: str) -> None:
        """Take note that a client was added, changed or removed."""
        if self.stage is StandbyStage.WARM and session_id != self._anchor:
            self._outdated[session_id] = None
            self._loops.hurry(STANDBY)

    def see(self, session: Session) -> None:
        """Take note of a client's session, which may have a new endpoint."""
        client = self._ready.get(session.session_id)
        if client is not None and client.remote != _remote_of(session):
            self._outdated[session.session_id] = None

    def note_repair(self, session_id: str) -> None:
        """Take note that a session was looked at. The anchor may have come, or have been announced."""
        if session_id == self._anchor:
            self._loops.hurry(STANDBY)

    def note_gate_check(self) -> None:
        """Call the clients if the gate has opened for them, and let the others follow."""
        if self._has_waited_for_anchor():
            self._repair(self._anchor)
        if self.stage is StandbyStage.OPENING and self._deadline.why_shut() is None:
            self.stage = StandbyStage.SERVING
            self._path.call()
            installed = self._installed.clients
            for session_id in self._table.entries.keys() if self._anchor in installed else (self._anchor,):
                if session_id not in installed:
                    self._repair(session_id)

    def status(self) -> GatewayStatus:
        """Tell how many clients are warm. Any thread may ask."""
        return {"warm_clients": len(self._ready)} if self.stage is StandbyStage.WARM else {}

    @property
    def _path(self) -> WarmPath:
        assert self.path is not None
        return self.path

    # --- standing by --------------------------------------------------------------------------------------------------
    async def _follow(self) -> None:
        if self.stage is StandbyStage.SERVING and self._may_stand_by():
            self._deadline.hold_shut(self._path.pass_probes_until)
            self.stage = StandbyStage.WARM
            self._outdated = dict.fromkeys(s for s in self._table.entries if s != self._anchor)
        if self.stage is not StandbyStage.WARM:
            return
        if not self._deadline.is_in_kernel:
            await self.empty()
        elif not self._node.owns(self._anchor):
            await self._update_some()
        elif not self._is_inheriting() or self._mode.may_serve():
            await self._switch()

    async def empty(self) -> None:
        """Stop standing by. Warm clients that cannot be removed at once become installed ones that must leave."""
        if self.stage is StandbyStage.WARM:
            await self._remove_others(sorted(self._present))
            self._hand_over({})

    def _may_stand_by(self) -> bool:
        if not self._deadline.is_in_kernel or not self._installed.is_known or self._installed.clients:
            return False
        cluster_map = self._node.cluster_map()
        has_level = cluster_map is not None and cluster_map.level >= WARM_LEVEL
        return has_level and self._store.owner_of(self._anchor) not in (None, self._node.node_id)

    async def _update_some(self) -> None:
        """Bring the next clients in step with the table and their sessions."""
        self._note_damage()
        if self._failed and SystemClock.now_ns() >= self._retry_at_ns:
            self._outdated |= dict.fromkeys(self._failed)
            self._failed = []
        if not self._outdated:
            return
        self._loops.hurry(STANDBY)
        session_ids = self._take_outdated()
        try:
            await self._cool(list(filter(self._must_leave, session_ids)))
            await self._warm([s for s in session_ids if s in self._table.entries and not self._must_leave(s)])
        except Exception:
            self._failed += session_ids
            self._retry_at_ns = SystemClock.now_ns() + WARM_AGAIN_NS
            raise

    def _take_outdated(self) -> list[str]:
        """Return the next clients. Those that have to leave come first, because others may need their addresses."""
        leaving = filter(self._must_leave, self._outdated)
        others = filterfalse(self._must_leave, self._outdated)
        session_ids = list(islice(chain(leaving, others), WARM_AT_ONCE))
        for session_id in session_ids:
            del self._outdated[session_id]
        return session_ids

    def _note_damage(self) -> None:
        for session_id in self._path.damaged():
            self._ready.pop(session_id, None)
            self._outdated[session_id] = None

    def _must_leave(self, session_id: str) -> bool:
        return session_id in self._present and not self._has_current_entry(session_id)

    def _has_current_entry(self, session_id: str) -> bool:
        client = self._ready.get(session_id)
        return client is not None and client.entry == self._table.entries.get(session_id)

    async def _warm(self, session_ids: Iterable[str]) -> None:
        entries = self._table.entries
        clients = {s: WarmClient(entries[s], _remote_of(await self._sessions.get(s))) for s in session_ids}
        if clients:
            self._present.update(clients)
            self._mark_not_ready(clients)
            self._ready.update((session_id, clients[session_id]) for session_id in await self._path.warm(clients))

    async def _cool(self, session_ids: Collection[str]) -> None:
        if session_ids:
            self._mark_not_ready(session_ids)
            await self._path.cool(session_ids)
            self._present.difference_update(session_ids)

    def _mark_not_ready(self, session_ids: Iterable[str]) -> None:
        for session_id in session_ids:
            self._ready.pop(session_id, None)

    # --- the switch ---------------------------------------------------------------------------------------------------
    def _is_inheriting(self) -> bool:
        """Return whether clients come along with the anchor. Nobody else serves them then."""
        return self._store.is_taking_over() or self._store.count_held() > 1

    def _has_waited_for_anchor(self) -> bool:
        """Return whether the anchor can be announced by now. After a start, it may come before it has settled."""
        if (
            self.stage is not StandbyStage.WARM
            or self._anchor in self._installed.clients
            or not self._node.owns(self._anchor)
        ):
            return False
        return self._is_inheriting() and self._table.is_settled(self._anchor)

    async def _switch(self) -> None:
        await self._await_takeover()
        self._note_damage()
        ours = await self._find_ours()
        await self._remove_others(sorted(self._present - ours.keys()))
        if self._node.owns(self._anchor):
            self._hand_over(ours)

    async def _remove_others(self, others: list[str]) -> None:
        """This is only the quick way. Those that stay are released as installed clients, and then the log tells why."""
        self._outdated |= dict.fromkeys(others)  # for the case that the anchor leaves again
        with contextlib.suppress(Exception):
            for start in range(0, len(others), WARM_AT_ONCE):
                await self._cool(others[start : start + WARM_AT_ONCE])

    async def _await_takeover(self) -> None:
        polls = 0
        while self._store.is_taking_over() and polls < TAKEOVER_POLLS_MAX:
            held = self._store.count_held()
            await asyncio.sleep(TAKEOVER_POLL_S)
            polls = 0 if self._store.count_held() > held else polls + 1

    async def _find_ours(self) -> dict[str, Session]:
        """Return the sessions of the warm clients that can stay, as far as anybody knows now."""
        ours = {}
        for i, session_id in enumerate(list(self._ready) if self._may_serve() else (), start=1):
            if i % WARM_AT_ONCE == 0:
                await asyncio.sleep(0)
            may_stay = self._node.owns(session_id) and self._may_stay(session_id)
            if may_stay and (session := await self._sessions.get(session_id)) is not None:
                ours[session_id] = session
        return ours

    def _may_serve(self) -> bool:
        return self._health.is_reported() and self._mode.may_serve()

    def _may_stay(self, session_id: str) -> bool:
        if self._installed.data_path.has_expired(session_id):
            return False
        return self._has_current_entry(session_id) and self._table.is_settled(session_id)

    def _hand_over(self, ours: Mapping[str, Session]) -> None:
        """Make installed clients of all warm ones, and let the gate follow the lease again. This must not wait."""
        staying = {}
        for session_id, session in ours.items() if self._may_serve() else ():
            if self._may_stay(session_id) and self._installed.adopt(session, self._ready[session_id].entry):
                staying[session_id] = _remote_of(session)
        self._installed.adopt_leaving(sorted(self._present - staying.keys()))
        self._path.switch(staying)
        self._deadline.end_hold()
        self.stage = StandbyStage.OPENING
        self._present, self._ready, self._outdated, self._failed = set(), {}, {}, []
        self._loops.hurry(GATE)


def _remote_of(session: Session | None) -> str:
    return NOWHERE.remote if session is None else (session.last_binding or NOWHERE).remote
