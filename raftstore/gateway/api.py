"""The class from which a gateway with its own data path derives. It holds only what a user calls or fills in."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import ClassVar, Self

from raftstore.gate import Gate
from raftstore.gateway.data_path import DataPath, SubclassPath
from raftstore.gateway.deadline import GateChoice
from raftstore.gateway.engine import Engine
from raftstore.gateway.modes.mode import Mode, ModeMaker
from raftstore.store.gateway_api import Node
from raftstore.types import Session


class Gateway(ABC):
    """Serves clients with a data path of yours. Fill in `carry`, `release` and `endpoints`. For example::

        async with Node(config, "vpn-1") as node, MyGateway(node) as gateway:
            print(await gateway.wait_failed())

    The clients are the entries of the shared table whose names begin with `prefix`. The rest of the name is the id of
    the client's session. The gateway ends sessions of its node that are no clients. If a removed client comes back,
    give it an entry that it never had, for example with a random number. Otherwise a gateway that was cut off in
    between goes on to serve the client, although another one may still serve it under another name.

    `gate` opens the gate in the kernel. A data path in this process can have a `UserSpaceGate` instead. With None this
    gateway has no gate, and when it is lost, its clients wait until an operator orders the others to take over.

    A subclass may use every name that is not described here, because the library keeps its state elsewhere.
    """

    prefix: ClassVar[str] = "client/"  #: How the names of the clients begin in the shared table.

    def __init__(self, node: Node, *, gate: GateChoice = Gate.open, _mode: ModeMaker = Mode) -> None:
        self.node = node  #: The node whose clients this gateway serves.
        data_path = self if isinstance(self, DataPath) else SubclassPath(self)
        # Only the library's own data paths have a mode. A subclass may still set `prefix` after this call.
        self.__engine = Engine(node, data_path, lambda: self.prefix, gate, _mode, self.why_not_serving)

    # --- what a subclass fills in -------------------------------------------------------------------------------------
    @abstractmethod
    async def carry(self, session: Session, entry: bytes) -> None:
        """Let this client's packets pass. If `session.binding.remote` is not "none", call the client there.

        For one session this never runs at the same time as `release`. It may be called again.
        """

    @abstractmethod
    async def release(self, session_id: str) -> None:
        """Return when no packet of this client passes any more. It may be called for clients that are not there."""

    @abstractmethod
    async def endpoints(self) -> Mapping[str, str | None]:
        """Ask the data path itself which sessions it carries, and from where each client has sent last.

        The address is None if the client has sent nothing here, or nothing for minutes. What belongs to no client needs
        a name with a space, by which `release` removes it.
        """

    async def prepare(self) -> None:  # noqa: B027 - a subclass need not fill it in
        """Make the device, and attach `self.gate` to it. This is called again when the data path has a problem."""

    async def close(self) -> None:  # noqa: B027 - a subclass need not fill it in
        """Close what `prepare` has opened. The data path may stay as it is."""

    def problem(self) -> str | None:
        """Return why clients cannot be served here, or None. This is asked ten times a second and must not block.

        The clients leave if another gateway is known to be fitter. Otherwise this one goes on, and warns.
        """
        return None

    def warnings(self) -> Sequence[str]:
        """Return sentences about what an operator should mend, although clients can be served here.

        The gateway logs them when they change, and `status()` has them under "warnings". They move no client, and the
        gateway stays ready. This is asked once a second and must not block.
        """
        return ()

    # --- what a subclass reads ----------------------------------------------------------------------------------------
    @property
    def clients(self) -> Mapping[str, bytes]:
        """The entry of each client in the shared table, by the id of its session."""
        return self.__engine.table.entries

    @clients.setter
    def clients(self, entries: Mapping[str, bytes]) -> None:
        self.__engine.table.entries = entries

    @property
    def gate(self) -> Gate | None:
        """The gate, which `prepare` attaches to the devices. It is None before `start`, and without a gate."""
        return self.__engine.deadline.gate

    @gate.setter
    def gate(self, gate: Gate | None) -> None:
        self.__engine.deadline.gate = gate

    @property
    def old_gate(self) -> Gate | None:
        """The gate that an earlier run has left, if this one has none. Set it before `start`.

        It opens for good when all nodes know that they cannot rely on it any more.
        """
        return self.__engine.deadline.old_gate

    @old_gate.setter
    def old_gate(self, gate: Gate | None) -> None:
        self.__engine.deadline.old_gate = gate

    # --- what a program calls -----------------------------------------------------------------------------------------
    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_exc: object) -> None:
        await self.stop()

    async def start(self) -> None:
        """Begin to serve clients. The node must run."""
        await self.__engine.start()

    async def stop(self, *, drain: bool = False) -> None:
        """Stop the gateway and its node. With `drain` the clients move to other gateways first."""
        await self.__engine.lifecycle.stop(drain=drain)

    async def wait_failed(self) -> str:
        """Return when the gateway or its node has stopped serving for good, and say why."""
        return await self.__engine.lifecycle.wait_failed()

    @property
    def has_given_up(self) -> bool:
        """Whether the gateway has stopped because of its data path, and not because its node has failed.

        The node's data is whole then, so a new process may succeed. Ask when `wait_failed` has returned.
        """
        return bool(self.__engine.lifecycle.failure)

    def why_not_serving(self) -> str | None:
        """Return why clients cannot be served here now, or None. `/readyz` and `status()` tell it."""
        return self.__engine.health.why_not_serving()


def engine_of(gateway: Gateway) -> Engine:
    """Return what runs behind a gateway. This is for the library's own data paths and tests, and may change.

    It is no method, so that it takes no name away from subclasses.
    """
    engine: Engine = vars(gateway)["_Gateway__engine"]
    return engine
