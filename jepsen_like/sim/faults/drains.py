"""Issues an operator's drain and undrain requests, and checks how the node handles them.

- A working gateway refuses a drain while no other gateway can serve, unless it is forced or the node is stopping.
- After an undrain, the only sessions that still leave are those whose release had already started.
"""

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.world import World
from raftstore.ownership.events import Event, event_as_dict
from raftstore.ownership.gateway_reports import Fitness, GatewayReport
from raftstore.status import DrainProgress


class Drains:
    """The drains of one world. Each request runs on the event loop of the process that receives it."""

    def __init__(self, world: World) -> None:
        self._world = world
        # For each undrained process, the epochs of the sessions that it still owned at the time.
        self._kept: dict[Process, dict[str, int]] = {}

    async def drain(self, process: Process, *, force: bool = False) -> DrainProgress:
        """Drain a node. It must refuse if it is the only gateway able to serve throughout the request."""
        must_refuse = not force and _is_only_one_that_serves(process)

        def recheck(applier: Process, _events: list[Event]) -> None:
            nonlocal must_refuse
            if must_refuse and applier is process:
                must_refuse = _is_only_one_that_serves(process)

        self._world.on_events.append(recheck)
        try:
            report = await process.node.drain(force=force)
        finally:
            self._world.on_events.remove(recheck)
        if must_refuse and not process.is_stopping:
            self._world.violation("drain", f"{process.name} reports {report}, although no other gateway can serve")
        return report

    async def undrain(self, process: Process) -> None:
        """Undo the drain of a node."""
        if self._applied not in self._world.on_events:  # Most runs do not need to inspect every event.
            self._world.on_events.append(self._applied)
        await process.node.undrain()

    def _applied(self, process: Process, events: list[Event]) -> None:
        if process.core is None or not process.core.replica.is_joined:
            return
        for event in map(event_as_dict, events):
            if event["node"] != process.node_id:
                continue
            if event["event"] == "NodeDraining":
                self._kept.pop(process, None)
            elif event["event"] == "NodeUndrained":
                held = process.core.owned.held()
                self._kept[process] = {name: epoch for name, epoch in held if process.node.owns(name, epoch)}
            elif event["event"] == "Frozen" and event["reason"] == "DRAIN":
                self._judge_move(process, event["session_id"], event["epoch"])

    def _judge_move(self, process: Process, session_id: str, epoch: int) -> None:
        if self._kept.get(process, {}).get(session_id) == epoch:
            self._world.violation("drain", f"{process.name} moves {session_id}, although its drain was undone")


def _is_only_one_that_serves(process: Process) -> bool:
    """Whether, in its own view, this process passes packets and no other gateway accepts clients."""
    machine = process.core.replica.machine
    serving = []
    for node_id, node in machine.nodes.items():
        report = GatewayReport.read(machine.table, node_id)
        takes_clients = node_id == process.node_id or not (node.draining or node.left)
        if takes_clients and report.is_from(node.incarnation) and report.fitness >= Fitness.STRAINED:
            serving.append(node_id)
    return serving == [process.node_id]
