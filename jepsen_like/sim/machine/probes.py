"""The probe with which a node asks which process answers at a member's address (`transport.duplicates`)."""

from collections.abc import Callable
from typing import Protocol

from jepsen_like.sim.machine.network import SimNetwork
from jepsen_like.sim.machine.virtual_time import MS, SimLoop
from raftstore.members import Hello
from raftstore.transport.hello import PROBE_GENERATION, Answer, Answers, LocalIdentity, Refusal
from raftstore.transport.interfaces import LinkLimits

PROBE_TRIPS = 4  # TCP and TLS take three trips, and the answer takes one


class Prober(Protocol):
    """What a probe needs from the links of the process that sends it."""

    network: SimNetwork
    loop: SimLoop
    local: LocalIdentity
    node_id: str
    limits: LinkLimits

    def why_refused(self, hello: Hello) -> Refusal | None:
        """Return why this process must not talk to the sender of a hello, or None if it may."""


class Probe:
    """One probe. `then` runs once on the prober's loop, with the answer or after the ping timeout."""

    def __init__(self, prober: Prober, member: str, then: Callable[[Answers], None]) -> None:
        self._prober = prober
        self._network = prober.network
        self._member = member
        self._then = then
        self._is_over = False

    def send(self) -> None:
        prober, network = self._prober, self._network
        there_ns = (PROBE_TRIPS - 1) * network.delay_ns(prober.node_id, self._member)
        network.scheduler.at(network.scheduler.now + there_ns, self._arrive)
        self._run_in(prober.limits.idle_timeout_ms * MS, self._end, {})

    def _arrive(self) -> None:
        listener = self._network.listening.get(self._member)
        if listener is not None and self._network.connects(self._prober.node_id, self._member):
            loop, scheduler = listener.loop, self._network.scheduler
            hello = self._prober.local.hello(PROBE_GENERATION)
            scheduler.at(scheduler.now, loop.run, listener.probed, hello, self._reply, life=loop.life, on_loop=True)

    def _reply(self, hello: Hello) -> None:
        prober, network = self._prober, self._network
        if not network.is_blocked(self._member, prober.node_id) and prober.why_refused(hello) is None:
            back_ns = network.delay_ns(self._member, prober.node_id)
            self._run_in(back_ns, self._end, {hello.incarnation: Answer(self._member, hello)})

    def _end(self, answers: Answers) -> None:
        if not self._is_over:
            self._is_over = True
            self._then(answers)

    def _run_in(self, delay_ns: int, callback: Callable[..., object], *args: object) -> None:
        scheduler, loop = self._network.scheduler, self._prober.loop
        scheduler.at(scheduler.now + delay_ns, loop.run, callback, *args, life=loop.life, on_loop=True)
