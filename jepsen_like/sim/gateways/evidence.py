"""Checks what gateways infer from clients and probes against what their kernels actually received.

- Silence justifies an unhealthy state or a move only if the gateway has heard from no client, and has initiated
  handshakes with at least ten.
- While all clients are away, no session is handed over twice, unless that was requested or the mode justifies it.
- A gateway whose probe fails ranks as doubtful at best.
- A gateway that hears from its clients keeps them, and passes the balancer's check, despite a spurious probe failure.

`service.py` checks that clients do leave a gateway that receives no packets.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.gateways.modes import ModeWatch
from jepsen_like.sim.machine.kernel import Ailment
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.config.tables import BALANCED
from raftstore.gateway import Gateway
from raftstore.gateway.api import engine_of
from raftstore.node.gateway_api import Fitness
from raftstore.ownership.events import Event, event_as_dict

POLL_NS = 250 * MS
SILENT_CLIENTS = 10
# The next three are lower than the gateways' own values, because gateway clocks drift and gateways only poll.
SILENT_NS = 4_000 * MS
SILENT_IF_BALANCED_NS = 40_000 * MS
HEARD_NS = 25_000 * MS
NOTICED_NS = 7_000 * MS  # the time a gateway takes to notice a failed probe or a client's packet


@dataclass(slots=True)
class _Seen:
    """Observations about one process, in world time."""

    silent_since: int  # since when its kernel has had many clients and heard from none
    hears_since: int  # since when it has heard from a client at least every `HEARD_NS`
    probe_fails_since: int


class Evidence:
    """Polls the gateways and checks the rules above until the run ends."""

    def __init__(self, world: World, mode: ModeWatch | None) -> None:
        self._world = world
        self._mode = mode
        self._silent_ns = SILENT_IF_BALANCED_NS if world.plan.mode == BALANCED else SILENT_NS
        self._seen: dict[str, _Seen] = {}  # by process name
        self._moves: dict[str, int] = {}  # the epoch in which each session moved since all clients left
        world.on_events.append(self._judge_hand_overs)
        world.later(POLL_NS, self._poll)

    def _poll(self) -> None:
        world = self._world
        if world.is_ending:
            return
        for process in world.serving():
            seen = self._follow(process)
            if world.plan.has_ailments and isinstance(process.served, Gateway):
                process.loop.run(self._judge_probe, process, process.served, seen)
        world.later(POLL_NS, self._poll)

    def _follow(self, process: Process) -> _Seen:
        kernel, now = process.machine.kernel, self._world.scheduler.now
        seen = self._seen.setdefault(process.name, _Seen(now, now, now))
        has_many = len(kernel.peers.keys() - kernel.heard.keys()) >= SILENT_CLIENTS
        seen.silent_since = max(seen.silent_since, kernel.heard_at) if has_many else now
        if now > seen.silent_since + self._silent_ns:
            self._world.kernels.met_silence.add(process.node_id)
        if not kernel.heard_at or kernel.heard_at < max(now - HEARD_NS, seen.hears_since - POLL_NS):
            seen.hears_since = now
        if not kernel.fails_probe:
            seen.probe_fails_since = now
        return seen

    def _has_only_false_probe(self, process: Process) -> bool:
        """Return whether a false probe is the gateway's only fault so far, and it knows that it hears clients."""
        kernel = process.machine.kernel
        seen = self._seen.get(process.name)
        is_sound = not process.machine.disk.has_had_trouble and process.node_id not in self._world.kernels.met_silence
        hears = seen is not None and self._world.scheduler.now > seen.hears_since + NOTICED_NS
        return kernel.ever_ailed == {Ailment.FALSE_PROBE} and is_sound and hears

    def _judge_probe(self, process: Process, gateway: Gateway, seen: _Seen) -> None:
        health, now = engine_of(gateway).health, self._world.scheduler.now
        if now > seen.probe_fails_since + NOTICED_NS and health.fitness() > Fitness.DOUBTFUL:
            self._world.violation("probe", f"{process.name} reports itself healthy at {now}, but its probe fails")
        if self._has_only_false_probe(process) and health.fitter.weights:
            self._world.violation("probe", f"{process.name} turns clients away at {now}, but it hears from them")

    def _judge_hand_overs(self, process: Process, events: Sequence[Event]) -> None:
        world = self._world
        if not world.kernels.are_clients_away:
            return
        for event in map(event_as_dict, events):
            is_own_idea = event["event"] == "Frozen" and event["asked_by"] is None and event["reason"] != "DRAIN"
            if is_own_idea and process.node_id == event["owner"] and not self._is_explained(event):
                session_id = event["session_id"]
                if self._moves.setdefault(session_id, event["epoch"]) != event["epoch"]:
                    what = f"{process.name} hands over {session_id} at {world.scheduler.now}"
                    world.violation("back_and_forth", f"{what}, but silence has moved it before")

    def _is_explained(self, event: dict[str, Any]) -> bool:
        return self._mode is not None and self._mode.explains_move(event)
