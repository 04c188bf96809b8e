"""A node for tests of the API and its clients. It keeps sessions in a dict, fails on request and records its calls."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from typing import Any

from raftstore.config import ClusterConfig
from raftstore.errors import InvalidArgument, Rejected, Unavailable
from raftstore.members import ClusterMap, Member
from raftstore.protocol import ops
from raftstore.routing import Placement
from raftstore.session_ops import PROMISE_MS, SessionOps
from raftstore.status import Ownership
from raftstore.types import OpId, Reason, Session, SessionState, Table, with_value
from tests.support.statuses import lease_status, node_status, peer_status

NOW_MS = 1_000_000


def first_map() -> ClusterMap:
    """The map of a cluster of three nodes that has just been bootstrapped."""
    members = tuple(Member(f"vpn-{i}", f"127.0.0.1:{7400 + i}", store_id=i) for i in (1, 2, 3))
    config = {"cluster": "test", "node": [{"id": m.node_id, "peer": m.address} for m in members]}
    return ClusterMap(1, "c1" * 16, 1, members, tuple(sorted(ClusterConfig.from_dict(config).settings().items())))


class FakeNode(SessionOps):
    def __init__(self, node_id: str = "vpn-1", *, leader: str | None = "vpn-1") -> None:
        self.node_id = node_id
        self.leader = leader
        self.sessions: dict[str, Session] = {}
        self.calls: list[tuple[str, str, dict[str, Any]]] = []
        self.askers: list[str] = []  # On whose behalf the API made the call.
        self.failure: Exception | None = None  # Every operation and read raises it.
        self.hold: asyncio.Event | None = None  # Operations wait for it.
        self.running = 0
        self.running_peak = 0
        self.running_max: int | None = None  # Beyond it the node refuses operations as overloaded.
        self.log: list[dict[str, Any]] = []
        self.log_changed = asyncio.Event()
        self.readers = 0
        self.drained = False
        self.why_unserved: str | None = None
        self.taken_over: dict[str, Any] = {}
        self.isolated: list[str] | None = None
        self.outcomes: dict[OpId, dict[str, Any]] = {}
        self.is_ready = True
        self.extra_status: dict[str, Any] = {}
        self.places = Placement({"vpn-1": 1, "vpn-2": 1, "vpn-3": 1})
        self.maps: list[ClusterMap] = []  # All cluster maps up to the current one. The nodes of a cluster share them.
        self.gone: set[str] = set()  # Members to which the others are not connected.
        self.refusals: list[str] = []  # Why the next changes of the cluster map are refused.
        self.before_change: Callable[[], object] = lambda: None  # Called once, when the next change arrives.
        self.shared_table = Table()
        self.public_addresses: dict[str, str] = {}
        self.gives_seats = False  # Whether a new member gets its seat immediately.

    def asked_by(self, name: str) -> FakeNode:
        self.askers.append(name)
        return self

    async def _op(self, op: str, session_id: str, arguments: dict[str, Any]) -> None:
        self.calls.append((op, session_id, {k: v for k, v in arguments.items() if v is not None}))
        if self.failure is not None:
            raise self.failure
        if self.running_max is not None and self.running >= self.running_max:
            raise Unavailable(Reason.OVERLOADED)
        self.running += 1
        self.running_peak = max(self.running_peak, self.running)
        try:
            if self.hold is not None:
                await self.hold.wait()
        finally:
            self.running -= 1

    async def _do(self, op: ops.Operation, fields: tuple[Any, ...], timeout_ms: int | None) -> Session:
        arguments = {field.name: value for field, value in zip(op.fields, fields, strict=True)}
        session_id = arguments.pop("session_id") or f"made-{len(self.sessions)}"
        if arguments.get("to") == self.node_id:
            raise InvalidArgument("to", "is this node itself")
        await self._op(op.name, session_id, arguments | {"timeout_ms": timeout_ms})
        before = self.sessions.get(session_id)
        if op.creates:
            if before is not None:
                raise Rejected(Reason.SESSION_EXISTS, before)
            before = Session(session_id, SessionState.RECOVERING, self.node_id, 1, 0, None, NOW_MS, NOW_MS)
        elif before is None:
            raise Rejected(Reason.SESSION_NOT_FOUND)
        elif op is not ops.attach and before.state_version != arguments["expected_version"]:
            raise Rejected(Reason.VERSION_MISMATCH, before)
        after = before._replace(state_version=before.state_version + 1, **self._changes(op, arguments))
        if "value" in arguments and op is not ops.attach:
            after = with_value(Session(*after), arguments["value"])
        self.sessions[session_id] = after
        return after

    def _changes(self, op: ops.Operation, arguments: dict[str, Any]) -> dict[str, Any]:
        """The fields of a session that the operation changes."""
        binding = arguments.get("binding")
        bound = {"state": SessionState.RECOVERING if binding is None else SessionState.ATTACHED, "binding": binding}
        match op.name:
            case "create" | "create_with_value":
                return bound | {"expires_at_ms": NOW_MS + (arguments["ttl_ms"] or 3_600_000)}
            case "detach":
                return bound | {"reattach_by_ms": NOW_MS + 120_000}
            case "renew":
                return {"expires_at_ms": NOW_MS + (arguments["ttl_ms"] or 3_600_000)}
            case "set_value":
                return {}
            case "migrate":
                return {"state": SessionState.FROZEN, "owner": arguments["to"], "epoch": 2, "binding": None}
            case "failover":
                return bound | {"owner": self.node_id, "epoch": 2}
            case "terminate":
                return {"state": SessionState.TERMINATED, "reason": arguments["reason"]}
        return bound

    async def get(
        self, session_id: str, *, consistency: str = "linearizable", timeout_ms: int | None = None
    ) -> Session:
        await self._op("get", session_id, {"consistency": consistency, "timeout_ms": timeout_ms})
        if session_id not in self.sessions:
            raise Rejected(Reason.SESSION_NOT_FOUND)
        return self.sessions[session_id]

    def owns(self, session_id: str, epoch: int | None = None) -> bool:
        held = self.owned_epoch(session_id)
        return held is not None and epoch in (None, held)

    def owned_epoch(self, session_id: str) -> int | None:
        session = self.sessions.get(session_id)
        owned = session is not None and session.owner == self.node_id and session.state is SessionState.ATTACHED
        return session.epoch if owned and session is not None else None

    async def promise(self, session_id: str, epoch: int | None = None, *, for_ms: int = PROMISE_MS) -> Ownership:
        owns = self.owns(session_id, epoch)
        return {"owns": owns, "epoch": self.owned_epoch(session_id), "valid_ms": for_ms if owns else 0}

    def preferred_owner(self, session_id: str) -> str | None:
        return self.places.preferred_node(session_id)

    def public_address(self, node_id: str) -> str | None:
        return self.public_addresses.get(node_id)

    async def list_sessions(
        self,
        *,
        owner: str | None = None,
        state: SessionState | None = None,
        limit: int = 100,
        after: str | None = None,
        prefix: str | None = None,
        consistency: str = "linearizable",
        timeout_ms: int | None = None,
    ) -> list[Session]:
        await self._op("list", "", {})
        if consistency != "local" and self.leader is None:
            raise Unavailable(Reason.NO_QUORUM)
        found = [s for _, s in sorted(self.sessions.items()) if after is None or s.session_id > after]
        found = [s for s in found if s.session_id.startswith(prefix or "")]
        return [s for s in found if owner in (None, s.owner) and state in (None, s.state)][:limit]

    async def _end_life(
        self, session_id: str, created_at_ms: int | None, *, reason: str, force: bool, timeout_ms: int | None
    ) -> bool:
        await self._op("end", session_id, {"reason": reason, "force": force, "timeout_ms": timeout_ms})
        return session_id in self.sessions

    async def _check_login(self, session_id: str, binding: object, description: str) -> None:
        """It has no gateway."""

    async def drain(self, *, end_in_ms: int | None = None, force: bool = False) -> dict[str, Any]:
        await self._op("drain", "", {"end_in_ms": end_in_ms, "force": force})
        self.drained = True
        return {"moved": len(self.sessions), "failed": 0, "remaining": 0, "last_problem": None}

    async def undrain(self) -> None:
        await self._op("undrain", "", {})
        self.drained = False

    async def failover_all(self, owner: str) -> dict[str, Any]:
        await self._op("failover_all", "", {"owner": owner})
        return self.taken_over

    async def transfer_leadership(self, to: str | None = None) -> str:
        await self._op("transfer", "", {"to": to})
        if self.leader is None:
            raise Unavailable(Reason.NO_QUORUM, f"{self.node_id} is not the leader")
        self.leader = to or "vpn-2"
        return self.leader

    async def bootstrap(self) -> ClusterMap:
        await self._op("bootstrap", "", {})
        if not self.maps:
            self.maps.append(first_map())
        return self.maps[-1]

    def cluster_map(self) -> ClusterMap | None:
        return self.maps[-1] if self.maps else None

    async def change_map(self, wanted: ClusterMap) -> ClusterMap:
        await self._op("change_map", "", {})
        before, self.before_change = self.before_change, lambda: None
        before()
        if self.refusals:
            raise Unavailable(Reason.CHANGE_REFUSED, self.refusals.pop(0))
        if wanted.version != self.maps[-1].version + 1:
            raise Unavailable(Reason.CHANGE_REFUSED, "somebody else was faster")
        self.maps.append(wanted)
        for member in wanted.members:
            if self.gives_seats and not member.store_id:
                self.maps.append(wanted.with_member(member._replace(store_id=9)))
        return wanted

    async def read_table(self, *, consistency: str = "linearizable") -> Table:
        await self._op("read_table", "", {"consistency": consistency})
        return self.shared_table

    async def change_table(self, expected_version: int, changes: Mapping[str, bytes | None]) -> int:
        await self._op("change_table", "", {})
        version, entries = self.shared_table
        if version != expected_version:
            raise Rejected(Reason.VERSION_MISMATCH, detail=f"the table has version {version} now")
        merged = {name: value for name, value in {**entries, **changes}.items() if value is not None}
        self.shared_table = Table(version + 1, merged)
        return version + 1

    def audit_end(self) -> int:
        end: int = self.status()["event_seq"]
        return end

    def _peers(self) -> list[dict[str, Any]]:
        """The members in the cluster map, or by default one that is connected and one that is not."""
        others = [m for m in self.maps[-1].node_ids if m != self.node_id] if self.maps else ["vpn-2", "vpn-3"]
        gone = self.gone if self.maps else {"vpn-3"}
        here = {"connected": True, "match_index": 41, "lag": 1, "last_contact_ms": 12}
        away = {"connected": False, "match_index": None, "lag": None, "last_contact_ms": None}
        return [peer_status(other) | (away if other in gone else here) for other in others]

    def status(self) -> dict[str, Any]:
        status = node_status(
            self.node_id,
            members=list(self.maps[-1].node_ids) if self.maps else [],
            cluster_id=self.maps[-1].cluster_id if self.maps else "",
            voters=sorted(self.maps[-1].seats) if self.maps else [],
            map_version=len(self.maps),
            role="leader" if self.leader == self.node_id else "follower",
            leader=self.leader,
            term=7,
            commit_index=41,
            applied_index=41,
            last_index=42,
            quorum=self.leader is not None,
            ready=self.leader is not None,
            lease_remaining_ms=2500,
            cluster_time_ms=NOW_MS,
            sessions_owned=sum(s.owner == self.node_id for s in self.sessions.values()),
            sessions_total=len(self.sessions),
            chain_index=41,
            event_seq=len(self.log),
            peers=self._peers(),
            nodes=[
                lease_status("vpn-1", draining=self.drained, sessions=1),
                lease_status("vpn-2", sessions=2),
                lease_status("vpn-3", live=False, sessions=3),
            ],
            counters={"ops:create:committed": 3, "ops:create:SESSION_EXISTS": 1, "fenced": 2, "pending_ops": 4},
            histograms={"commit_seconds": {"le": [0.001, 0.01], "counts": [5, 2, 1], "sum": 0.05}},
        )
        return status | self.extra_status

    def explain(self, session_id: str) -> dict[str, Any]:
        session = self.sessions.get(session_id)
        if session is None:
            refusal = {"reason": "SESSION_NOT_FOUND", "detail": ""}
            return {"session": None, "owned_since_index": None, "reattach_here": "would be refused"} | refusal
        who = {"node": self.node_id, "unserved": self.why_unserved}
        return {"session": session.as_dict(), "owned_since_index": 17, "reattach_here": "OWNERSHIP_CONFLICT"} | who

    def outcome(self, op_id: OpId) -> dict[str, Any] | None:
        return self.outcomes.get(op_id)

    def cluster_id(self) -> str:
        return (self.cluster_map() or first_map()).cluster_id

    async def events(self, after: int = 0, *, cluster_id: str | None = None) -> AsyncIterator[dict[str, Any]]:
        self.readers += 1
        try:
            number = after
            while True:
                while number < len(self.log):
                    number += 1
                    yield self.log[number - 1]
                await self.log_changed.wait()
        finally:
            self.readers -= 1

    async def _event_batches(self, after: int) -> AsyncIterator[list[dict[str, Any]]]:
        async for event in self.events(after):
            yield [event]

    async def snapshot(self, *, consistency: str = "linearizable") -> AsyncGenerator[bytes]:
        if self.failure is not None:
            raise self.failure
        yield consistency.encode()
        await self.log_changed.wait()

    def add_event(self, **fields: Any) -> None:
        self.log.append({"number": len(self.log) + 1, "index": 40, "event": "Detached"} | fields)
        self.log_changed.set()
        self.log_changed = asyncio.Event()

    def ready(self) -> list[tuple[str, bool, str]]:
        return [("quorum", self.is_ready, "leader vpn-1" if self.is_ready else "no leader"), ("lease", True, "")]

    def alive(self) -> list[tuple[str, bool, str]]:
        return [("loop", True, "turns"), ("disk", True, "")]

    def isolate(self, peers: set[str]) -> None:
        self.isolated = sorted(peers)
