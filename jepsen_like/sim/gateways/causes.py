"""Checks that no client of a gateway moves or loses its session without a cause.

Each audit event is checked at the instant the first node applies it.

- A session is handed over only on an operator's request, for a client that has arrived elsewhere, during a drain,
  because its gateway's kernel or disk had a fault, or because the gateway's clients were silent (`evidence.py`). The
  `floating` mode has additional causes for moving the virtual IP.
- No node acquires a client that a gateway without a gate still serves. An operator stops that VPN before ordering the
  failover.
- A session that was being moved to a lost node waits there like the node's other sessions.

Two rules apply only to calm runs, because in other runs any fault can delay a renewal too long.

- Automatic takeover happens only from a node that was down, or that had no lease while another node had held one for
  some time.
- A bound session does not expire unless its owner was recently without a lease. A hook without a gate must disconnect
  its clients when its lease expires, so the sessions of clients that do not return also expire.
"""

from collections.abc import Sequence
from typing import Any

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.gateways.attaches import Attaches
from jepsen_like.sim.gateways.modes import ModeWatch
from jepsen_like.sim.gateways.tunnels import Habit
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.ownership.events import Event, event_as_dict
from raftstore.ownership.records import is_lost

POLL_NS = 50 * MS
STEADY_NS = 400 * MS  # Once a node has held its lease this long, the others have had time to renew theirs.
RENEWAL_NS = 1_200 * MS  # time allowed to renew a session that was bound shortly before its expiry
FIRST_RENEWAL_NS = RENEWAL_NS + 1_000 * MS  # the same for a new process, which first polls its data path
BEGINS = ("SessionCreated", "Revived", "OwnerChanged")
BINDING_EVENTS = (*BEGINS, "Reattached", "Resumed")  # the audit events that can give a session a binding


class Causes:
    """Tracks the faults of each gateway and checks every event against them, until the run ends."""

    def __init__(self, world: World, attaches: Attaches, mode: ModeWatch | None) -> None:
        self._world = world
        self._attaches = attaches
        self._mode = mode
        self._judged: dict[str, int] = {}  # the last event number, by cluster
        self._troubled: set[str] = set()  # nodes that have had a kernel or disk fault
        self._without_lease_at: dict[str, int] = {}  # when each node was last without a lease
        self._off_at: dict[str, int] = {}  # when each last had no process
        self._lost_at: dict[str, int] = {}  # when each was last down, or lacked a lease while another had one
        self._came: dict[str, tuple[str, int]] = {}  # the owner of each session, and since when
        self._bound_at: dict[str, int] = {}
        self._stalled_at: list[int] = []  # the times of the polls that found all disks stalled
        self._thaws: dict[str, tuple[int, int]] = {}  # its epoch on arrival, and the cluster time of its thaw
        self._poll_again()

    def _poll_again(self) -> None:
        self._poll()
        now = self._world.scheduler.now
        if all(machine.disk.stalls_until > now for machine in self._world.machine_list):
            self._stalled_at.append(now)
        if not self._world.is_ending:
            self._world.later(POLL_NS, self._poll_again)

    def _poll(self) -> None:
        world, now = self._world, self._world.scheduler.now
        self._troubled |= world.kernels.troubled | world.kernels.met_silence
        for machine in world.machine_list:
            if machine.disk.has_had_trouble:
                self._troubled.add(machine.node_id)
            if machine.process is None:
                self._off_at[machine.node_id] = now
            if machine.process is None or not machine.process.has_lease:
                self._without_lease_at[machine.node_id] = now
        is_one_steady = any(at < now - STEADY_NS for at in self._without_lease_at.values())
        for machine in world.machine_list:
            is_down = machine.process is None or machine.process.is_stopping
            if is_down or (is_one_steady and self._without_lease_at.get(machine.node_id) == now):
                self._lost_at[machine.node_id] = now

    def applied(self, process: Process, events: Sequence[Event]) -> None:
        """Check the events of an entry that the process has applied."""
        if process.core is None or self._world.is_ending or self._world.is_lost(process):
            return
        cluster_id = process.core.raft.cluster_id
        new = [event for event in events if event[0] > self._judged.get(cluster_id, 0)]
        if new:
            self._judged[cluster_id] = new[-1][0]
            self._poll()
        for event in map(event_as_dict, new):
            if event["session_id"] is not None and event["event"] != "Refused":
                self._judge(process, event)

    def _judge(self, process: Process, event: dict[str, Any]) -> None:
        kind, session_id, now = event["event"], event["session_id"], self._world.scheduler.now
        if event["asked_by"] is not None:
            self._attaches.changed(session_id, kind, event["asked_by"])
        if self._mode is not None:
            self._mode.judge(event)
        if kind == "Frozen":
            self._judge_hand_over(event)
        elif kind == "Thawed" and event["reason"] == "RESUME_TIMEOUT":
            self._judge_thaw(process, event)
        elif kind == "Expired" and event["from_state"] == "ATTACHED" and self._world.plan.is_calm:
            self._judge_expiry(event)
        elif event["reason"] == "AUTOMATIC_FAILOVER" and self._world.plan.is_calm:
            self._judge_takeover(event)
        if kind == "Expired":
            self._excuse_lost_endpoint(session_id, event["owner"])
        if kind in BEGINS:
            self._judge_beginning(event)
            self._came[session_id] = event["owner"], now
            record = process.core.replica.machine.sessions.get(session_id)
            self._thaws[session_id] = (0, 0) if record is None else (record.epoch, record.freeze_by_ms or 0)
        if kind in BINDING_EVENTS:
            self._bound_at[session_id] = now

    def _violation(self, check: str, event: dict[str, Any], why: str) -> None:
        what = f"{event['event']} of {event['session_id']} ({event['reason']}, owner {event['owner']})"
        self._world.violation(check, f"{what} at {self._world.scheduler.now}, but {why}")

    def _judge_hand_over(self, event: dict[str, Any]) -> None:
        if self._mode is not None and self._mode.explains_move(event):
            return
        if event["asked_by"] is None and event["reason"] != "DRAIN" and event["owner"] not in self._troubled:
            self._violation("needless_move", event, "it was not requested, and the gateway is healthy")

    def _judge_takeover(self, event: dict[str, Any]) -> None:
        previous, came_at = self._came[event["session_id"]]
        if self._lost_at.get(previous, -1) < came_at:
            self._violation("needless_move", event, f"{previous} lacked a lease only while all other nodes did too")

    def _judge_beginning(self, event: dict[str, Any]) -> None:
        for kernel in self._world.kernels.all:
            if not kernel.has_gate and kernel.node_id != event["owner"] and event["session_id"] in kernel.peers:
                self._violation("without_order", event, f"{kernel.node_id} has no gate and still serves the client")

    def _judge_thaw(self, process: Process, event: dict[str, Any]) -> None:
        """Check a thaw. One that was due before the owner was lost may already have been in flight."""
        owner = process.core.replica.machine.nodes.get(event["owner"])
        epoch, due_ms = self._thaws.get(event["session_id"], (0, 0))
        if owner is not None and not owner.left and epoch == event["epoch"] and is_lost(owner, due_ms):
            self._violation("needless_end", event, "its owner is lost, so its reattach window must not start")

    def _judge_expiry(self, event: dict[str, Any]) -> None:
        now, ttl_ns = self._world.scheduler.now, self._world.plan.sessions["ttl_default_ms"] * MS
        bound_at = self._bound_at.get(event["session_id"], now)
        stalled_ns = POLL_NS * sum(at >= bound_at for at in self._stalled_at)  # A renewal needs the disks.
        had_time = bound_at + stalled_ns < now - RENEWAL_NS
        had_lease = self._without_lease_at[event["owner"]] < now - ttl_ns // 2
        if had_time and had_lease and not self._was_disconnected(event["session_id"], event["owner"]):
            self._violation("needless_end", event, "its client is connected, and its gateway has a lease")

    def _excuse_lost_endpoint(self, session_id: str, owner: str) -> None:
        """Make a listening client send again, if no gateway could renew its session. It must then still be served.

        Allowed by docs/reference/wireguard-details.md, "Handshakes after a move": "A client whose session expires
        before it is served again after a power failure gets no initiation, and must send first, as after the restart of
        any WireGuard server."
        """
        could_be_taken_over = owner != self._world.kernels.without_gate
        could_be_renewed = self._without_lease_at.get(owner, 0) < self._world.scheduler.now - FIRST_RENEWAL_NS
        if self._mode is None or could_be_taken_over or could_be_renewed:
            return
        for client in self._mode.tunnels.clients.values():
            since = client.unanswered_since
            has_waited_since_failure = since is not None and since <= self._off_at.get(owner, 0)
            if client.session_id == session_id and client.habit is Habit.LISTENS and has_waited_since_failure:
                client.habit = Habit.TALKS

    def _was_disconnected(self, session_id: str, owner: str) -> bool:
        """Whether a hook without a gate dropped this client with its lease, and the client has not reconnected."""
        kernel = self._world.machines[owner].kernel
        if not self._world.plan.has_hooks or kernel.has_gate or session_id in kernel.peers:
            return False
        return self._without_lease_at[owner] > self._bound_at[session_id]
