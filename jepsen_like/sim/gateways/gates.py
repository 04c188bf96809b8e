"""Continuously checks that a gate is open while its node has a lease and its kernel is healthy.

A gateway needs a few polls and two kernel changes to open the gate. After that, a closed gate needs a cause:

- The node has no lease, or its process is paused, is stopping, or has only just started serving.
- The kernel or a hook program is failing or hanging, or has done so since the gateway last retried.
- A client that had to leave when the gate closed is still there. A hook runs a limited number of programs at a time.
- The gateway is a warm standby that passes probes. It does not own the virtual IP, or is waiting for its announcement.
  After startup it must wait for one logged lease before announcing. If the address's session is due for renewal, it
  renews that first, which needs a majority. The check `needless_end` fails if the session expires needlessly.
- Several callers have requested the release of one client, and the programs for one client run sequentially.
"""

from dataclasses import dataclass

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.machine.hooks import SimHook
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.gateway import Gateway
from raftstore.gateway.api import engine_of
from raftstore.gateway.loops import COMPARE_S, GUARD_S
from raftstore.gateway.modes.floating import Floating
from raftstore.protocol.gateway_names import ADDRESS
from raftstore.types import SessionState

POLL_NS = 50 * MS
GUARD_POLLS = 4  # to notice the lease, to rebind sessions, to confirm completion, and one for slow clocks
RETRY_NS = int(COMPARE_S * 1_100) * MS  # a gateway retries within this time, even if its clock is slow


@dataclass
class Shut:
    """A gate that is closed while its node has a lease."""

    excused_until: int
    leaving: list[str]  # the clients in the kernel that this node did not own when the gate closed


def _stands_by(process: Process) -> bool:
    if not process.machine.kernel.passes_probes or not isinstance(process.served, Gateway):
        return False
    engine = engine_of(process.served)
    if not process.node.owns(ADDRESS) or process.machine.clock.now_ns() < engine.table.settled_ns[ADDRESS]:
        return True
    if process.core.replica.machine.sessions[ADDRESS].expires_at_ms < engine.reconciler._renew_before_ms:
        return True
    mode = engine.mode
    return isinstance(mode, Floating) and mode.held_epoch() is not None and not mode.may_serve()


class Gates:
    """Polls the gates of all machines until the run is over."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._shut: dict[str, Shut] = {}  # by process
        self._have_opened: set[str] = set()
        self._timeout_ns = (GUARD_POLLS * int(GUARD_S * 1_000) + 2 * world.plan.change_ms) * MS
        world.later(POLL_NS, self._poll)

    def _poll(self) -> None:
        world, previous = self._world, self._shut
        self._shut = {}
        for process in world.serving():
            if process.served is None or not process.is_serving or process.has_failed or not process.has_lease:
                continue
            if process.machine.kernel.is_open:
                if process.machine.kernel.value != process.found_deadline_ns:
                    self._have_opened.add(process.name)
            elif not _stands_by(process):
                self._shut[process.name] = shut = previous.get(process.name) or self._begin(process)
                self._judge(process, shut)
        if not world.is_over:
            world.later(POLL_NS, self._poll)

    def _begin(self, process: Process) -> Shut:
        sessions, now = process.core.replica.machine.sessions, self._world.scheduler.now
        leaving = [
            session_id
            for session_id in process.machine.kernel.peers
            if (record := sessions.get(session_id)) is None
            or record.owner != process.node_id
            or record.state in (SessionState.TERMINATED, SessionState.FROZEN)
        ]
        return Shut(now if process.name in self._have_opened else now + RETRY_NS, leaving)

    def _judge(self, process: Process, shut: Shut) -> None:
        kernel, life, now = process.machine.kernel, process.life, self._world.scheduler.now
        shut.leaving = [session_id for session_id in shut.leaving if session_id in kernel.peers]
        shut.excused_until = max(
            shut.excused_until,
            now if shut.leaving else 0,
            process.served.queued_at if isinstance(process.served, SimHook) else 0,
            max(life.paused_until, life.stalled_until),
            0 if kernel.troubled_at is None else kernel.troubled_at + RETRY_NS,
        )
        if now > shut.excused_until + self._timeout_ns:
            detail = f"{process.name} has had a lease and a healthy kernel since {shut.excused_until}"
            self._world.violation("gate_shut", f"{detail}, but its gate is still closed at {now}")
