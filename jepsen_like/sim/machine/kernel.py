"""The production `Gateway` in front of a simulated kernel, which keeps running after the gateway process exits.

Each client has an address, and no two kernels may pass packets for the same address at the same time. `Kernels` checks
this whenever a kernel gets a client or its gate opens.

One assumption is not checked: before a node without a gate is started on another machine, the operator has stopped its
old kernel. Nothing in the product can do that.
"""

import asyncio
import ctypes
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from enum import Enum, auto
from random import Random
from typing import Any

from jepsen_like.sim.machine.virtual_time import SimClock
from jepsen_like.sim.patching import patched
from raftstore import gateway
from raftstore.gate import gate
from raftstore.gateway.api import engine_of
from raftstore.gateway.checks import Fault
from raftstore.gateway.data_path import DataPath
from raftstore.gateway.loops import Work
from raftstore.gateway.modes.mode import Mode, ModeMaker
from raftstore.node.node import Node
from raftstore.types import Session

FAILS = 0.02  # probability that a kernel rejects a change
HANGS = (0.0, 0.005, 0.1)  # probability that a change hangs, in three kinds of kernel
HANG_POLLS = (2, 15, 120)  # how many polls it hangs for, unless all kernels recover first
HANG_POLL_S = 0.25
INSPECT_EVERY_S = (2.0, 4.5)  # the interval between checks of an external host; it differs for each gateway
INSPECTION_S = 0.3
TIMEOUT_POLLS = 60  # A hanging program is killed after this many polls.


class Ailment(Enum):
    """A temporary fault of a kernel, or of something else that its gateway depends on."""

    FALSE_ALARM = auto()  # A check fails, but packets pass.
    NO_LINK = auto()
    FAILS = auto()  # Every data path call fails. Clients already in the kernel keep working.
    HANGS = auto()  # the same, but each call hangs first
    BUSY = auto()  # Changes succeed, but queries queue behind them.
    DEAF = auto()  # Client packets never reach the machine, and no check detects it.
    PORT_CLOSED = auto()  # the same, but its probe fails
    FALSE_PROBE = auto()  # Its probe fails, but client packets pass.
    BLACK_HOLE = auto()  # It receives client packets but forwards nothing, and no check detects it.
    NO_FORWARDING = auto()  # the same, but its forwarding probe fails, and it is clearly at fault
    RESOLVER = auto()  # Like BLACK_HOLE, but a resolver on the machine still answers clients.
    DISPUTED = auto()  # A probe between it and another gateway fails, and either could be the cause.


STOPS_PACKETS = frozenset((Ailment.NO_LINK, Ailment.DEAF, Ailment.PORT_CLOSED))
STOPS_FORWARDING = frozenset((Ailment.BLACK_HOLE, Ailment.NO_FORWARDING, Ailment.RESOLVER))
KEEPS_RANK = frozenset((Ailment.BLACK_HOLE, Ailment.RESOLVER, Ailment.DISPUTED))  # no excuse for a lower rank


def address_of(entry: bytes) -> bytes:
    """Return the address in a client's entry. The rest of the entry only makes it unique."""
    return entry.partition(b" ")[0]


class Kernel:
    """The data path of one machine: its clients, and the deadline of its gate."""

    def __init__(self, kernels: Kernels, node_id: str, clock: SimClock, rng: Random) -> None:
        self.node_id = node_id
        self.peers: dict[str, bytes] = {}  # the client's entry, by session
        self.arrivals: dict[str, int] = {}  # when each client was last added, in world time
        self.warm: dict[str, bytes] = {}  # the same for a warm standby's clients, which pass once the gate opens
        self.probes_until_ns = 0  # Probes pass a closed gate until this time.
        self.heard: dict[str, str] = {}  # the last source endpoint of each client
        self.heard_at = 0  # when any client was last heard from, in world time
        self.answered_at = 0  # when a client last received data from here, in world time
        self.unanswered: dict[str, tuple[int, int]] = {}  # each client's first and last unanswered packet
        self.has_hung = False
        self.ailments: set[Ailment] = set()
        self.ever_ailed: set[Ailment] = set()
        self.was_left_ailing = False  # whether a gateway has started here and has not been able to read the kernel yet
        self.now = kernels.now  # world time
        self._troubles = 0  # how many changes are currently hanging
        self._troubled_at: int | None = None
        self._kernels, self._clock, self._rng = kernels, clock, rng
        self._deadline_ns = 0
        self.version = ctypes.c_uint64()  # what `Gate` stores next to the deadline
        self.hangs = rng.choice(HANGS)
        kernels.all.append(self)

    @property
    def is_open(self) -> bool:
        return not self.has_gate or self._clock.now_ns() < self._deadline_ns

    @property
    def passes_probes(self) -> bool:
        return self._clock.now_ns() < self.probes_until_ns

    @property
    def entries(self) -> list[bytes]:
        """The entries of all clients whose packets are blocked by nothing but the gate."""
        return [*self.peers.values(), *self.warm.values()]

    @property
    def passes(self) -> bool:
        """Whether this kernel passes its clients' packets."""
        return self.is_open and not self.ailments & STOPS_PACKETS

    @property
    def forwards(self) -> bool:
        """Whether client packets also reach the servers behind the gateway."""
        return self.passes and not self.ailments & STOPS_FORWARDING

    @property
    def fails_probe(self) -> bool:
        return bool(self.ailments & {Ailment.PORT_CLOSED, Ailment.FALSE_PROBE})

    @property
    def can_change(self) -> bool:
        return not self.ailments & {Ailment.FAILS, Ailment.HANGS}

    @property
    def is_hanging(self) -> bool:
        return self._troubles > 0

    @property
    def may_ail(self) -> bool:
        return self._kernels.may_ail

    def inspection_pause_s(self) -> float:
        return self._rng.uniform(*INSPECT_EVERY_S)

    def ail(self, ailment: Ailment) -> None:
        self.ailments.add(ailment)
        self.ever_ailed.add(ailment)
        if ailment not in KEEPS_RANK:
            self._kernels.troubled.add(self.node_id)

    def heal(self, ailment: Ailment) -> None:
        self.ailments.discard(ailment)

    @property
    def has_gate(self) -> bool:
        return self._kernels.without_gate != self.node_id

    @property
    def value(self) -> int:
        """The deadline, under the attribute name that `Gate` uses."""
        return self._deadline_ns

    @value.setter
    def value(self, deadline_ns: int) -> None:
        was_open, self._deadline_ns = self.is_open, deadline_ns
        if not was_open:
            self._kernels.check(self, self.entries)

    @property
    def may_fail(self) -> bool:
        return not self._kernels.are_healthy

    @property
    def troubled_at(self) -> int | None:
        """When a change last failed or hung, in world time."""
        return self.now() if self._troubles else self._troubled_at

    @contextmanager
    def trouble(self) -> Iterator[None]:
        """Mark a change as failing or hanging for the duration of the block."""
        self._troubles += 1
        self._kernels.troubled.add(self.node_id)
        try:
            yield
        finally:
            self._troubles -= 1
            self._troubled_at = self.now()

    def refuses(self, address: bytes) -> bool:
        return self._kernels.never == (self.node_id, address)

    def add(self, session_id: str, entry: bytes) -> None:
        self.peers[session_id] = entry
        self.arrivals[session_id] = self.now()
        self._kernels.check(self, [entry])

    def add_warm(self, session_id: str, entry: bytes) -> None:
        self.warm[session_id] = entry
        self._kernels.check(self, [entry])

    def reveal_warm(self) -> None:
        """Turn the warm clients into ordinary ones."""
        self.peers |= self.warm
        self.warm = {}

    def hear(self, session_id: str, place: str) -> None:
        """Receive an authenticated packet from a client that is served here."""
        self.heard[session_id] = place
        self.heard_at = self.now()

    def exchange_data(self, session_id: str) -> None:
        """Simulate a client whose tunnel ends here requesting data from the internal network."""
        now = self.now()
        if self.forwards or Ailment.RESOLVER in self.ailments:
            self.answered_at = now
            self.unanswered.pop(session_id, None)
        else:
            first_at, _ = self.unanswered.get(session_id, (now, now))
            self.unanswered[session_id] = first_at, now

    def remove(self, session_id: str) -> None:
        self.unanswered.pop(session_id, None)
        self.peers.pop(session_id, None)
        self.heard.pop(session_id, None)

    async def work(self) -> None:
        """Wait for as long as a change takes. The change may fail or hang."""
        if not self.can_change:
            await self._fail()
        chance = 1.0 if self._kernels.are_healthy else self._rng.random()
        if chance < self.hangs:
            self.has_hung = True
            with self.trouble():
                for _ in range(self._rng.choice(HANG_POLLS)):
                    if not self._kernels.are_healthy:
                        await asyncio.sleep(HANG_POLL_S)
        elif chance < self.hangs + FAILS:
            with self.trouble():
                raise OSError("the device is busy")
        await asyncio.sleep(self._kernels.steady_s or self._rng.choice((0, 0.001, 0.02)))

    async def _fail(self) -> None:
        self.has_hung = True
        with self.trouble():
            for _ in range(TIMEOUT_POLLS):
                if Ailment.HANGS in self.ailments:
                    await asyncio.sleep(HANG_POLL_S)
            raise OSError("the program has failed")


class Kernels:
    """The kernels of all machines that are powered on."""

    def __init__(self, violation: Callable[[str, str], None], now: Callable[[], int]) -> None:
        self.all: list[Kernel] = []
        self.are_healthy = False  # whether random failures and hangs are disabled
        self.may_ail = False
        self.steady_s = 0.0  # how long each change takes, or 0 if that varies
        self.troubled: set[str] = set()  # the nodes at which a change has ever failed or hung
        self.met_silence: set[str] = set()  # the nodes that have ever had many clients and heard from none
        self.are_clients_away = False  # whether all clients have temporarily left
        self.never = "", b""  # a node whose kernel can never serve the client with this address
        self.without_gate = ""  # a node whose kernel keeps forwarding forever after the node is lost
        self._violation = violation
        self.now = now

    def check(self, kernel: Kernel, entries: Iterable[bytes]) -> None:
        """Report a violation if another kernel also passes packets for one of these clients."""
        if not kernel.is_open or kernel not in self.all:
            return
        addresses = set(map(address_of, entries))
        for other in self.all:
            if other is not kernel and other.is_open:
                for address in sorted(addresses.intersection(map(address_of, other.entries))):
                    detail = f"{address.decode()} is served by {kernel.node_id} and {other.node_id} at {self.now()}"
                    self._violation("two_gateways", detail)


class SimGate(gate.Gate):
    """The production gate without eBPF."""

    def __init__(self, kernel: Kernel) -> None:
        self._deadline: Any = kernel
        self._version = kernel.version
        self._tunnels = set()

    def _attach(self, device: str, use: str, programs: dict[str, str], **values: int) -> None:
        """Do nothing: there are no devices."""

    def is_attached(self) -> bool:
        return True


class SimGateway(gateway.Gateway, DataPath):
    """The production gateway in front of a simulated kernel."""

    def __init__(self, node: Node, kernel: Kernel, mode: ModeMaker = Mode) -> None:
        super().__init__(node, gate=(lambda _name: SimGate(kernel)) if kernel.has_gate else None, _mode=mode)
        self._kernel = kernel
        self._has_alarm = False
        self._fails_probe = False
        self._fails_forwarding = False
        self._has_prepared = False
        self._heard_at = 0 if kernel.heard else kernel.heard_at  # as of the last poll

    async def start(self) -> None:
        await super().start()
        if self._kernel.may_ail:
            engine_of(self).loops.repeat("its inspection", self._inspect, self._kernel.inspection_pause_s())

    async def _inspect(self) -> None:
        await asyncio.sleep(INSPECTION_S)
        self._has_alarm = Ailment.FALSE_ALARM in self._kernel.ailments
        self._fails_probe = self._kernel.fails_probe
        self._fails_forwarding = Ailment.NO_FORWARDING in self._kernel.ailments

    async def run_checks(self, poll: Work) -> None:
        await (asyncio.gather(self._inspect(), poll()) if self._kernel.may_ail else poll())

    def problem(self) -> str | None:
        return "it has no link" if Ailment.NO_LINK in self._kernel.ailments else None

    def faults(self) -> Sequence[Fault]:
        faults = list(super().faults())
        if self._has_alarm:
            faults.append(Fault("a host does not answer"))
        if self._fails_probe:
            faults.append(Fault("its probe fails", is_way_in=True))
        if self._fails_forwarding:
            faults.append(Fault("it forwards no probe"))
        return faults

    def is_disputed(self) -> bool:
        return Ailment.DISPUTED in self._kernel.ailments

    async def prepare(self) -> None:
        if not self._has_prepared:
            self._kernel.was_left_ailing = not self._kernel.can_change
            if not self._kernel.can_change:
                await self._kernel.work()
            self._has_prepared = True

    async def carry(self, session: Session, entry: bytes) -> None:
        await self._kernel.work()
        if self._kernel.refuses(address_of(entry)):
            with self._kernel.trouble():
                raise OSError("the client has no route")
        self._kernel.add(session.session_id, entry)

    async def release(self, session_id: str) -> None:
        await self._kernel.work()
        self._kernel.remove(session_id)

    async def endpoints(self) -> Mapping[str, str | None]:
        while Ailment.BUSY in self._kernel.ailments:  # noqa: ASYNC110 - a kernel has no events to wait for
            await asyncio.sleep(HANG_POLL_S)
        await self._kernel.work()
        if self._heard_at != self._kernel.heard_at:
            self._heard_at = self._kernel.heard_at
            engine_of(self).health.note_heard()
        return {session_id: self._kernel.heard.get(session_id) for session_id in self._kernel.peers}


class LoopClock:
    """Replaces `SystemClock` in the gateway code. It reads the clock of the calling process's machine."""

    @staticmethod
    def now_ns() -> int:
        loop: Any = asyncio.get_running_loop()
        return int(loop.clock())


@contextmanager
def virtual_clock() -> Iterator[None]:
    """Temporarily make the gateway code use the clocks of the simulated machines."""
    parts = [module for name, module in sys.modules.items() if name.startswith("raftstore.gateway.")]
    with ExitStack() as stack:
        for module in (gate, *(part for part in parts if hasattr(part, "SystemClock"))):
            stack.enter_context(patched(module, "SystemClock", LoopClock))
        yield
