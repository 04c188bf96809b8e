"""Keeps the gate on the devices and ports of a hook's VPN: those that `--gate` names, and those that the hook reports.

Gating a further place can only stop packets, so it needs no proof. But it could stop another program's, so only the
hook can ask for that. A connect script often runs with fewer privileges.
"""

import asyncio
import logging
import socket
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from raftstore.errors import RaftstoreError
from raftstore.gate import Gate
from raftstore.hook.instances import Place, Port

log = logging.getLogger("raftstore.hook")


class GatedPlace(NamedTuple):
    """A client-facing network device with a port, or the VPN's tunnel device without one."""

    device: str
    port: int | None = None
    protocol: str = "udp"


class GatedPlaces:
    """Only the hook's event loop uses it."""

    def __init__(self, node_id: str, named: Sequence[GatedPlace]) -> None:
        self._node_id = node_id
        self.named = named
        self._attached: dict[GatedPlace, int] = {}  # with the index that each device had then
        self._problems: dict[GatedPlace, str] = {}
        self._turn = asyncio.Lock()

    def covers(self, place: Place) -> bool:
        """Return whether the gate is on this place. A device that was recreated has lost it."""
        return any(self._is_current(gated) for gated in self._gated_places(place))

    def why_uncovered(self, place: Place) -> str:
        """Return what an operator can do about a place that the gate does not cover."""
        if problem := next(filter(None, map(self._problems.get, self._gated_places(place))), None):
            return problem
        option = f"INTERFACE:{place}" if isinstance(place, Port) else place
        return f"its hook has not reported that place. Start the node with --gate {option} too"

    async def attach(self, gate: Gate) -> None:
        """Attach the gate to all its places, again if necessary. Raises GateError if that fails for a named one."""
        async with self._turn:
            for place in [place for place in self._attached if place not in self.named]:
                await self._attach_reported(gate, place)
            self._attached |= await asyncio.to_thread(_attach, gate, self.named)

    async def extend(self, gate: Gate, reported: Iterable[Place]) -> None:
        """Attach the gate to these places too. A failure affects only the instance that uses that place."""
        async with self._turn:
            for place in reported:
                for gated in self._gated_places(place):
                    if not self._is_current(gated) and await self._attach_reported(gate, gated):
                        log.info("%s has attached its gate to %s", self._node_id, _shown(gated))

    async def _attach_reported(self, gate: Gate, place: GatedPlace) -> bool:
        try:
            self._attached |= await asyncio.to_thread(_attach, gate, [place])
        except RaftstoreError as problem:
            self._attached.pop(place, None)
            self._problems[place] = str(problem)
            if all(place.device != one.device for one in self.named):
                await asyncio.to_thread(gate.forget, place.device)  # Its instance may have stopped.
            return False
        self._problems.pop(place, None)
        return True

    def _gated_places(self, place: Place) -> list[GatedPlace]:
        """A port that `--gate` does not name is gated on every interface that it names with another port."""
        if not isinstance(place, Port):
            return [GatedPlace(place)]
        named = [one for one in self.named if (one.port, one.protocol) == place]
        interfaces = sorted({one.device for one in self.named if one.port is not None})
        return named or [GatedPlace(device, *place) for device in interfaces]

    def _is_current(self, place: GatedPlace) -> bool:
        return self._attached.get(place) == _index_of(place.device)


def _attach(gate: Gate, places: Sequence[GatedPlace]) -> dict[GatedPlace, int]:
    indexes = {place: _index_of(place.device) for place in places}  # first, because a device may be recreated meanwhile
    for place in places:
        if place.port is None:
            gate.attach_tunnel(place.device)
        else:
            gate.attach_port(place.device, place.port, place.protocol)
    return indexes


def _index_of(device: str) -> int:
    try:
        return socket.if_nametoindex(device)
    except OSError, ValueError:
        return 0


def _shown(place: GatedPlace) -> str:
    return place.device if place.port is None else f"{place.device}:{place.port}/{place.protocol}"
