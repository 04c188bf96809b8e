"""The base class for gateways with a custom data path, and the adapter through which the engine uses it."""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import ClassVar, Self

from raftstore.gate import Gate
from raftstore.gateway.data_path import DataPath
from raftstore.gateway.deadline import GateChoice
from raftstore.gateway.engine import Engine
from raftstore.gateway.modes.mode import Mode, ModeMaker
from raftstore.node.gateway_api import Node
from raftstore.protocol.plain import plain
from raftstore.system.unique import Unique
from raftstore.types import Session


class Gateway(Unique, ABC):
    """Serves clients through your own data path. Implement `carry`, `release` and `endpoints`. For example::

        async with Node(config, "vpn-1") as node, MyGateway(node) as gateway:
            print(await gateway.wait_failed())

    The clients are the shared table entries whose names start with `prefix`. The rest of the name is the client's
    session id. The gateway terminates any session on its node that does not belong to a client. If you re-add a removed
    client, give it an entry that it has never had before, for example by including a random number. Otherwise a gateway
    that was partitioned in the meantime keeps serving the client, although another gateway may still serve it under a
    different name.

    `gate` opens the kernel gate. A data path inside this process can use a `UserSpaceGate` instead. With None the
    gateway has no gate, and if it fails, its clients wait until an operator orders a takeover.

    A subclass is free to use any attribute name not documented here, because the library keeps its state elsewhere.
    """

    prefix: ClassVar[str] = "client/"  #: The prefix of client entries in the shared table.

    def __init__(self, node: Node, *, gate: GateChoice = Gate.open, _mode: ModeMaker = Mode) -> None:
        self.node = node  #: The node whose clients this gateway serves.
        data_path = self if isinstance(self, DataPath) else SubclassPath(self)
        # Only the library's own data paths have a mode. A subclass may still set `prefix` after this call.
        self.__engine = Engine(node, data_path, lambda: plain(self.prefix), gate, _mode, self.why_not_serving)

    # --- methods to override ------------------------------------------------------------------------------------------
    @abstractmethod
    async def carry(self, session: Session, entry: bytes) -> None:
        """Start forwarding this client's packets.

        Unless `session.binding.remote` is "none", initiate a handshake to that address. This never runs concurrently
        with `release` for the same session. It may be called more than once.
        """

    @abstractmethod
    async def release(self, session_id: str) -> None:
        """Stop forwarding this client's packets, and return once none can pass. Must tolerate unknown clients.

        It must finish within about two thirds of `timing.lease_ttl_ms`, even when many clients are removed at once.
        Otherwise the gate closes for all clients until the removed ones are gone.
        """

    @abstractmethod
    async def endpoints(self) -> Mapping[str, str | None]:
        """Query the data path for the sessions that it carries, and each client's latest source address.

        The address is None if the client has not sent anything here, or has been silent for minutes. Report anything
        that does not belong to a client under a name containing a space, and `release` will be called with that name to
        remove it.
        """

    async def prepare(self) -> None:
        """Create the device and attach `self.gate` to it. Called again whenever the data path has a problem."""

    async def close(self) -> None:
        """Close whatever `prepare` opened. The data path itself may be left in place."""

    def problem(self) -> str | None:
        """Return why clients cannot be served here, or None. Called ten times a second, so it must not block.

        The clients move if another gateway is known to be healthier. Otherwise this one keeps serving, with a warning.
        """
        return None

    def warnings(self) -> Sequence[str]:
        """Return messages about problems that an operator should fix, but that do not prevent serving clients.

        The gateway logs them when they change, and `status()` lists them under "warnings". They do not move clients or
        affect readiness. Called once a second, so it must not block.
        """
        return ()

    # --- attributes for subclasses ------------------------------------------------------------------------------------
    @property
    def clients(self) -> Mapping[str, bytes]:
        """Each client's entry in the shared table, by session id."""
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
        """The gate left by a previous run, if this run has none. Set it before `start`.

        It is opened permanently once all nodes know that they can no longer rely on it.
        """
        return self.__engine.deadline.old_gate

    @old_gate.setter
    def old_gate(self, gate: Gate | None) -> None:
        self.__engine.deadline.old_gate = gate

    # --- methods for the program --------------------------------------------------------------------------------------
    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_exc: object) -> None:
        await self.stop()

    async def start(self) -> None:
        """Start serving clients. The node must be running."""
        await self.__engine.start()

    async def stop(self, *, drain: bool = False) -> None:
        """Stop the gateway and its node. With `drain` the clients move to other gateways first."""
        await self.__engine.lifecycle.stop(drain=drain)

    async def wait_failed(self) -> str:
        """Wait until the gateway or its node has permanently stopped serving, and return the reason."""
        return await self.__engine.lifecycle.wait_failed()

    @property
    def has_given_up(self) -> bool:
        """Whether the gateway stopped because of its data path rather than a node failure.

        If so, the node's data is intact and a restart may help. Check this after `wait_failed` returns.
        """
        return bool(self.__engine.lifecycle.failure)

    def why_not_serving(self) -> str | None:
        """Return why clients cannot be served here now, or None. `/readyz` and `status()` report this."""
        return self.__engine.health.why_not_serving()


def engine_of(gateway: Gateway) -> Engine:
    """Return a gateway's engine. This is for the library's own data paths and tests, and may change.

    It is a function rather than a method, so that it does not reserve a name in subclasses.
    """
    engine: Engine = vars(gateway)["_Gateway__engine"]
    return engine


class SubclassPath(DataPath):
    """The data path of a user's `Gateway`. It uses only the documented names, so the subclass may use all others."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway

    async def carry(self, session: Session, entry: bytes) -> None:
        """Delegate to the subclass."""
        await self._gateway.carry(session, entry)

    async def release(self, session_id: str) -> None:
        """Delegate to the subclass."""
        await self._gateway.release(session_id)

    async def endpoints(self) -> Mapping[str, str | None]:
        """Delegate to the subclass."""
        found = await self._gateway.endpoints()
        return {plain(session_id): plain(address) for session_id, address in found.items()}

    async def prepare(self) -> None:
        """Delegate to the subclass."""
        await self._gateway.prepare()

    async def close(self) -> None:
        """Delegate to the subclass."""
        await self._gateway.close()

    def problem(self) -> str | None:
        """Delegate to the subclass."""
        return plain(self._gateway.problem())

    def warnings(self) -> Sequence[str]:
        """Delegate to the subclass."""
        return [plain(warning) for warning in self._gateway.warnings()]
