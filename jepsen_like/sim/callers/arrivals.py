"""Clients that arrive at nodes, which then call `attach`. Many of the requests race with each other.

A client roams while its requests are in flight, so increasing nonces reach several nodes or queue up at one. The
network delivers one request to two nodes. A client retransmits its last request, and an attacker replays an old one.
"""

from random import Random
from typing import Any

from jepsen_like.sim.callers.attach_calls import AttachCall, AttachCalls
from jepsen_like.sim.callers.load import Known, SimLoad
from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.machine.virtual_time import MS

WAYS = {"alone": 5, "roams": 2, "insists": 1, "doubled": 1.5, "repeats": 1, "replayed": 0.5}  # relative weights
APART_MS = (0, 0, 3, 30, 200)  # delay between the requests of one client
LONG_TIMEOUT_MS = 9_000  # long enough for the lease of a lost owner to expire
TTLS_MS = (None, None, 1_500, 4_000)

Request = dict[str, Any]  # the arguments of `attach`


class Arrivals:
    """All clients of a run without gateways."""

    def __init__(self, load: SimLoad) -> None:
        self._load = load
        self._world = load.world
        self._calls = AttachCalls(load)
        self._last: dict[str, tuple[Process, Request]] = {}  # the last successful request, by session

    def arrive(self, process: Process, known: Known, rng: Random) -> None:
        """Simulate a client arriving at this node, and possibly at others."""
        way = rng.choices(list(WAYS), list(WAYS.values()))[0]
        request = self._request(known, rng)
        if way == "alone" and rng.random() < 0.5:
            request["nonce"] = None
        elif way == "repeats":
            process, request = self._last.get(known.key, (process, request))
        elif way == "replayed":
            request["nonce"] = 1
        self.send(process, known.key, request, rng)
        if way == "doubled":
            self._send_later(self._load.any_node(rng), known.key, request, rng)
        elif way in ("roams", "insists"):
            for number in range(1, rng.randint(2, 3)):
                newer = request | {"binding": self._load.new_binding(rng), "nonce": request["nonce"] + number}
                self._send_later(process if way == "insists" else self._load.any_node(rng), known.key, newer, rng)

    def _request(self, known: Known, rng: Random) -> Request:
        epoch = None if known.session is None or rng.random() < 0.8 else known.session.epoch + rng.choice((0, 0, 1))
        return {
            "binding": self._load.new_binding(rng),
            "nonce": self._world.scheduler.now,
            "timeout_ms": rng.choice((self._world.plan.timing["op_timeout_ms"], LONG_TIMEOUT_MS)),
            "create": rng.random() < 0.7,
            "expected_epoch": epoch,
            "ttl_ms": rng.choice(TTLS_MS),
            "policy": rng.choice((None, None, "deny", "terminate")),
            "value": self._load.new_value(),
        }

    def _send_later(self, process: Process | None, session_id: str, request: Request, rng: Random) -> None:
        if process is not None:
            self._world.later(rng.choice(APART_MS) * MS, self.send, process, session_id, request, rng)

    def send(self, process: Process, session_id: str, request: Request, rng: Random) -> None:
        """Deliver one request to the process, if it is running."""
        if process in self._world.serving():
            process.loop.run(process.loop.create_task, self._attach(process, session_id, request, rng))

    async def _attach(self, process: Process, session_id: str, request: Request, rng: Random) -> None:
        # Notify the checkers that the owner may now hand the session over, as in a drain.
        self._world.record("observer", "info", "drain", key=session_id, node=process.node_id)
        session = await AttachCall(self._calls, process, session_id, request).run(rng)
        if session is not None:
            self._last[session_id] = process, request
            self._load.bound(process, session)
