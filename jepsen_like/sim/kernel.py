"""The production `Gateway` in front of a simulated kernel, which goes on when the process of the gateway has ended.

Clients have addresses. No two kernels may let the packets of one address pass at the same time. `Kernels` checks that
whenever a kernel gets a client or its gate opens.

One thing is assumed and not checked. If a node without a gate is started on another machine, the operator has stopped
its old kernel. Nothing in the product can do that.
"""

from __future__ import annotations

import asyncio
import ctypes
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from enum import Enum, auto
from random import Random
from typing import Any

from jepsen_like.sim.defects import patched
from jepsen_like.sim.virtual_time import SimClock
from raftstore import gate, gateway
from raftstore.gateway.api import engine_of
from raftstore.gateway.checks import Fault
from raftstore.gateway.data_path import DataPath
from raftstore.gateway.loops import Work
from raftstore.gateway.modes.mode import Mode, ModeMaker
from raftstore.store.node.node import Node
from raftstore.types import Session

FAILS = 0.02  # how often a kernel refuses a change
HANGS = (0.0, 0.005, 0.1)  # how often a change takes long, in three kinds of kernels
HANGS_LOOKS = (2, 15, 120)  # for how many looks it hangs, unless all kernels recover before
HANG_LOOK_S = 0.25
INSPECT_EVERY_S = (2.0, 4.5)  # how often a gateway looks whether an outside host answers. Each has its own pace.
INSPECTION_S = 0.3
TIMEOUT_LOOKS = 60  # A program that hangs is killed after so many looks.


class Ailment(Enum):
    """What can be wrong with a kernel for a while, or with what its gateway needs beside it."""

    FALSE_ALARM = auto()  # A check fails, and packets pass.
    NO_LINK = auto()
    FAILS = auto()  # Each call of the data path does. The clients in the kernel go on.
    HANGS = auto()  # the same, but only after a while
    BUSY = auto()  # Changes are made, and questions wait behind them.
    DEAF = auto()  # The way from the clients ends before the machine, and no check shows that.
    PORT_CLOSED = auto()  # the same, but its probe fails
    FALSE_PROBE = auto()  # Its probe fails, and the clients' packets pass.
    BLACK_HOLE = auto()  # It hears clients and forwards nothing, and no check shows that.
    NO_FORWARDING = auto()  # the same, but its forwarding probe fails, and it is clearly to blame
    RESOLVER = auto()  # It forwards nothing, no check shows that, and a resolver on the machine still answers clients.
    DISPUTED = auto()  # A probe between it and another gateway fails, and either of them may be the cause.


STOPS_PACKETS = frozenset((Ailment.NO_LINK, Ailment.DEAF, Ailment.PORT_CLOSED))
STOPS_FORWARDING = frozenset((Ailment.BLACK_HOLE, Ailment.NO_FORWARDING, Ailment.RESOLVER))
KEEPS_RANK = frozenset((Ailment.BLACK_HOLE, Ailment.RESOLVER, Ailment.DISPUTED))  # These excuse no trouble.


def address_of(entry: bytes) -> bytes:
    """Return the address in a client's entry. The rest makes each entry differ from all former ones."""
    return entry.partition(b" ")[0]


class Kernel:
    """The data path of one machine: its clients, and the deadline of its gate."""

    def __init__(self, kernels: Kernels, node_id: str, clock: SimClock, rng: Random) -> None:
        self.node_id = node_id
        self.peers: dict[str, bytes] = {}  # sessions, with the entries of their clients
        self.warm: dict[str, bytes] = {}  # the same for the clients of a warm standby. They pass if the gate opens.
        self.probes_until_ns = 0  # Until then probes pass a shut gate.
        self.heard: dict[str, str] = {}  # from where each client has sent last
        self.heard_at = 0  # when the last of them has, in the time of the world
        self.answered_at = 0  # when a client last got data from here, likewise
        self.unanswered: dict[str, tuple[int, int]] = {}  # when each client first and last sent data in vain
        self.has_hung = False
        self.ailments: set[Ailment] = set()
        self.ever_ailed: set[Ailment] = set()
        self.was_left_ailing = False  # whether a gateway has started here, and could not look into the kernel yet
        self.now = kernels.now  # the time of the world
        self._troubles = 0  # how many changes hang now
        self._troubled_at: int | None = None
        self._kernels, self._clock, self._rng = kernels, clock, rng
        self._deadline_ns = 0
        self.version = ctypes.c_uint64()  # what `Gate` notes beside the deadline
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
        """Those of all clients whose packets only the gate holds back."""
        return [*self.peers.values(), *self.warm.values()]

    @property
    def passes(self) -> bool:
        """Whether the packets of the clients in this kernel pass."""
        return self.is_open and not self.ailments & STOPS_PACKETS

    @property
    def forwards(self) -> bool:
        """Whether they also reach the servers behind it."""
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
        """The deadline, under the name by which `Gate` reads and writes it."""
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
        """When a change has last failed or hung, in the time of the world."""
        return self.now() if self._troubles else self._troubled_at

    @contextmanager
    def trouble(self) -> Iterator[None]:
        """A change fails or hangs meanwhile."""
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
        self._kernels.check(self, [entry])

    def add_warm(self, session_id: str, entry: bytes) -> None:
        self.warm[session_id] = entry
        self._kernels.check(self, [entry])

    def reveal_warm(self) -> None:
        """The warm clients look like all others from now on."""
        self.peers |= self.warm
        self.warm = {}

    def hear(self, session_id: str, place: str) -> None:
        """An authentic packet of a client that is served here arrives."""
        self.heard[session_id] = place
        self.heard_at = self.now()

    def exchange_data(self, session_id: str) -> None:
        """A client whose tunnel ends here expects data from the inside."""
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
        """Take the time that a change takes. It may fail, or hang for long."""
        if not self.can_change:
            await self._fail()
        chance = 1.0 if self._kernels.are_healthy else self._rng.random()
        if chance < self.hangs:
            self.has_hung = True
            with self.trouble():
                for _ in range(self._rng.choice(HANGS_LOOKS)):
                    if not self._kernels.are_healthy:
                        await asyncio.sleep(HANG_LOOK_S)
        elif chance < self.hangs + FAILS:
            with self.trouble():
                raise OSError("the device is busy")
        await asyncio.sleep(self._kernels.steady_s or self._rng.choice((0, 0.001, 0.02)))

    async def _fail(self) -> None:
        self.has_hung = True
        with self.trouble():
            for _ in range(TIMEOUT_LOOKS):
                if Ailment.HANGS in self.ailments:
                    await asyncio.sleep(HANG_LOOK_S)
            raise OSError("the program has failed")


class Kernels:
    """The kernels of all machines that have power."""

    def __init__(self, violation: Callable[[str, str], None], now: Callable[[], int]) -> None:
        self.all: list[Kernel] = []
        self.are_healthy = False  # whether no change fails or hangs by chance
        self.may_ail = False
        self.steady_s = 0.0  # how long each change takes, or 0 if that varies
        self.troubled: set[str] = set()  # the nodes at which a change has ever failed or hung
        self.met_silence: set[str] = set()  # those that have ever heard nobody, with many clients
        self.are_clients_away = False  # whether all of them have left for a while
        self.never = "", b""  # a node whose kernel can never serve the client with this address
        self.without_gate = ""  # a node whose kernel goes on for ever when the node is lost
        self._violation = violation
        self.now = now

    def check(self, kernel: Kernel, entries: Iterable[bytes]) -> None:
        """Note a violation if another kernel lets packets of one of these clients pass now, too."""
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
        """There are no devices."""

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
        self._heard_at = 0 if kernel.heard else kernel.heard_at  # as the last poll has found it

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
            await asyncio.sleep(HANG_LOOK_S)
        await self._kernel.work()
        if self._heard_at != self._kernel.heard_at:
            self._heard_at = self._kernel.heard_at
            engine_of(self).health.note_heard()
        return {session_id: self._kernel.heard.get(session_id) for session_id in self._kernel.peers}


class LoopClock:
    """Replaces `SystemClock` in the gateway's code. It shows the clock of the machine whose process asks."""

    @staticmethod
    def now_ns() -> int:
        loop: Any = asyncio.get_running_loop()
        return int(loop.clock())


@contextmanager
def virtual_clock() -> Iterator[None]:
    """Give the gateway's code the clocks of the simulated machines for a while."""
    parts = [module for name, module in sys.modules.items() if name.startswith("raftstore.gateway.")]
    with ExitStack() as stack:
        for module in (gate, *(part for part in parts if hasattr(part, "SystemClock"))):
            stack.enter_context(patched(module, "SystemClock", LoopClock))
        yield
