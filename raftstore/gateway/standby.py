"""The warm standby: an idle gateway keeps all clients configured in its data path, behind a closed gate.

That suits a mode in which all clients follow one session, the *anchor* (`Steering`). A takeover is then a single
switchover.

| stage | the data path holds | the gate | it ends when |
|---|---|---|---|
| `SERVING` | installed clients, as in every mode | follows the lease | none is left, and another node has the anchor |
| `WARM` | warm clients, whoever owns them | is held closed | this node has the anchor |
| `OPENING` | installed clients, of which some may have to leave | is closed | the gate has opened |

**After a takeover** the gateway announces the anchor immediately, and switches over once the clients' sessions have
arrived too. **In a planned move** another gateway still serves the clients. So the warm ones are removed and the gate
opens before the announcement, while no client is waiting. Then the clients are fetched one by one.

**Why no warm client passes while another gateway may serve it.**

1. The gate closes before the first one is configured, and no lease opens it while it is held
   (`GateDeadline.hold_shut`).
2. A client counts as warm from before `warm` starts until `cool` has returned, which errs on the safe side.
3. The hold ends in the same step in which all warm clients become installed ones. A client may stay only if `carry`
   could start for it at that moment: the node owns it, and its entry is current and has settled.
4. All others must be removed. Earlier checks no longer count, so the gate opens only after they are gone
   (`deadline.py`).

A paused or crashed process leaves the gate closed. The next process opens it only after every client in the data path
has been verified as its own or removed. Warm clients never need to be released, because none of their packets pass.

All this needs a gate that runs first. If it is bypassed (`deadline.py`), all warm clients leave as in step 4, and the
gateway reports that it has no gate.

A client that was served here is released before it becomes a warm one. So no warm client has session keys.

A switchover takes over many sessions with one operation. The cluster applies a failover to each, with all its checks
and its audit event. The node acts only for those that its state then binds to this process.

The closed gate passes probes until the end of the lease. raftstore/wireguard/kernel/probe_passage.py says why no client
can use that passage.
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable, Mapping
from enum import Enum, auto
from itertools import batched, chain, filterfalse, islice

from raftstore.gateway.client_table import ClientTable
from raftstore.gateway.data_path import WarmClient, WarmPath
from raftstore.gateway.deadline import GateDeadline
from raftstore.gateway.health import DataPathHealth
from raftstore.gateway.installed import InstalledClients
from raftstore.gateway.loops import GATE, Loops
from raftstore.gateway.modes.mode import Mode
from raftstore.gateway.sessions import GatewaySessions
from raftstore.node.gateway_api import GatewayApi
from raftstore.protocol.gateway_names import NOWHERE
from raftstore.status import GatewayStatus
from raftstore.system.clock import SystemClock
from raftstore.types import Session

WARM_AT_ONCE = 500  # how many warm clients are set, removed or checked before yielding
WARM_AGAIN_NS = 10 * 10**9  # the retry delay for warm clients that could not be set or removed
FOLLOW_S = 0.5  # how often a gateway checks its warm clients in the absence of events
TAKEOVER_POLL_S = 0.005
TAKEOVER_POLLS_MAX = 200  # After this many polls without a new session, the gate opens without the missing ones.
STANDBY = "its warm standby"  # the task's name in the log


class StandbyStage(Enum):
    """See the table in the module docstring."""

    SERVING = auto()
    WARM = auto()
    OPENING = auto()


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
        self._ready: dict[str, WarmClient] = {}  # the subset that is ready for a switchover
        self._outdated: dict[str, None] = {}  # clients to set or to remove
        self._failed: list[str] = []  # the same, but only from `_retry_at_ns` on
        self._retry_at_ns = 0

    def start(self, path: WarmPath | None) -> None:
        """Start standing by whenever possible. Only the kernel gate can block warm clients."""
        self.path = path
        if path is not None and self._anchor and self._deadline.is_in_kernel:
            self._loops.repeat(STANDBY, self._follow, FOLLOW_S)

    # --- called by the reconciler and the engine ----------------------------------------------------------------------
    def is_ready_for(self, session_id: str) -> bool:
        """Return whether the client is warm, so that the switchover handles it if its session arrives."""
        return self._has_current_entry(session_id)

    def may_install(self, session_id: str) -> bool:
        """Return whether the client may be installed now. The gate would drop its handshake initiation."""
        if self.stage is StandbyStage.WARM:
            return session_id == self._anchor and self._is_inheriting()
        return self.stage is StandbyStage.SERVING

    def note_entry(self, session_id: str) -> None:
        """Record that a client was added, changed or removed."""
        if self.stage is StandbyStage.WARM and session_id != self._anchor:
            self._outdated[session_id] = None
            self._loops.hurry(STANDBY)

    def see(self, session: Session) -> None:
        """Check a client's session for a new endpoint."""
        client = self._ready.get(session.session_id)
        if client is not None and client.remote != _remote_of(session):
            self._outdated[session.session_id] = None

    def note_repair(self, session_id: str) -> None:
        """Handle a reconciled session. The anchor may have arrived or been announced."""
        if session_id == self._anchor:
            self._loops.hurry(STANDBY)

    def note_gate_check(self) -> None:
        """If the gate has opened, initiate handshakes with the installed clients and enqueue the rest."""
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
        """Report how many clients are warm. Thread-safe."""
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
        """Stop standing by. Warm clients that cannot be removed immediately become installed ones that must leave."""
        if self.stage is StandbyStage.WARM:
            await self._remove_others(sorted(self._present))
            self._hand_over({})

    def _may_stand_by(self) -> bool:
        if not self._deadline.is_in_kernel or not self._installed.is_known or self._installed.clients:
            return False
        return self._store.owner_of(self._anchor) not in (None, self._node.node_id)

    async def _update_some(self) -> None:
        """Sync the next batch of clients with the table and their sessions."""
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

    # --- the switchover -----------------------------------------------------------------------------------------------
    def _is_inheriting(self) -> bool:
        """Return whether clients are arriving along with the anchor, in which case no other gateway serves them."""
        return self._store.is_taking_over() or self._store.count_held() > 1

    def _has_waited_for_anchor(self) -> bool:
        """Return whether the anchor can be announced yet. After startup, it may arrive before it has settled."""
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
        """Remove these warm clients in bulk.

        This is only a fast path. Any that remain are released as installed clients, which logs the error.
        """
        self._outdated |= dict.fromkeys(others)  # in case the anchor leaves again
        with contextlib.suppress(Exception):
            for some in batched(others, WARM_AT_ONCE, strict=False):
                await self._cool(some)

    async def _await_takeover(self) -> None:
        polls = 0
        while self._store.is_taking_over() and polls < TAKEOVER_POLLS_MAX:
            held = self._store.count_held()
            await asyncio.sleep(TAKEOVER_POLL_S)
            polls = 0 if self._store.count_held() > held else polls + 1

    async def _find_ours(self) -> dict[str, Session]:
        """Return the sessions of the warm clients that can stay, as far as is known now."""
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
        """Turn all warm clients into installed ones, and let the gate follow the lease again. This must not yield."""
        staying = {}
        for session_id, session in ours.items() if self._may_serve() else ():
            if self._may_stay(session_id) and self._installed.adopt(session, self._ready[session_id].entry):
                staying[session_id] = _remote_of(session)
        self._installed.adopt_leaving(sorted(self._present - staying.keys()))
        self._path.switch(staying)
        self._deadline.end_hold()
        self.stage = StandbyStage.OPENING
        self._present = set()
        self._ready = {}
        self._outdated = {}
        self._failed = []
        self._loops.hurry(GATE)


def _remote_of(session: Session | None) -> str:
    return NOWHERE.remote if session is None else (session.last_binding or NOWHERE).remote
