"""Clients with WireGuard-style handshakes, in a network that routes each client's packets to one machine.

- A client has keys for one gateway at a time: the one with which it last completed a handshake.
- It initiates a handshake after 15 s without a response, and retries every 5 s. Before its first handshake it retries
  continuously, so that short runs start with working tunnels.
- It responds to a gateway's handshake initiation. The response is routed like all its other packets, so the handshake
  completes only at that destination. Any other gateway sees a packet that it cannot decrypt.
- A device works while its gate is open. Like the kernel, it outlives the gateway's process.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import count
from random import Random

from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.machine.kernel import Kernel
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.gateway import Gateway
from raftstore.types import Table

SEND_EVERY_NS = 300 * MS
ROUND_TRIP_NS = 30 * MS
REKEY_TIMEOUT_NS = 5_000 * MS  # between two handshake initiations
UNANSWERED_NS = 15_000 * MS  # A sender initiates a handshake after this long without a response.
UNUSED_KEYS_NS = 10_000 * MS  # how long a device keeps the keys of a client that it does not serve
INITIATIONS = 18  # how many a device sends to a client that it serves before giving up
CALL_INITIATIONS = 2  # the same for a client that it does not serve
ATTACKER = "203.0.113.66:6666"


class Habit(Enum):
    """How a client behaves."""

    TALKS = auto()
    LISTENS = auto()  # It only receives, and responds to handshake initiations.
    IS_OFF = auto()


@dataclass(eq=False)
class Client:
    """The machine that holds the key in one entry of the table."""

    session_id: str
    entry: bytes
    place: str  # its endpoint
    habit: Habit = Habit.TALKS
    keys: int = 0  # the number of its last handshake, or 0
    unanswered_since: int | None = None
    initiated_at: int = -REKEY_TIMEOUT_NS
    served_since: int | None = None  # since when it has received responses without interruption


@dataclass(eq=False)
class DevicePeer:
    """What a device knows about one client."""

    endpoint: str | None = None
    keys: int = 0
    initiations_left: int = 0


@dataclass(eq=False)
class Device:
    """The part of a kernel that performs handshakes."""

    kernel: Kernel
    guests: Mapping[str, bytes] = field(default_factory=dict)  # clients that may handshake without being served
    peers: dict[bytes, DevicePeer] = field(default_factory=dict)  # by entry
    shaken: dict[Client, str] = field(default_factory=dict)  # guests with a completed handshake, and their endpoints
    senders: dict[str, None] = field(default_factory=dict)  # the sources of packets that it could not decrypt

    def serves(self, client: Client) -> bool:
        return self.kernel.passes and self.kernel.peers.get(client.session_id) == client.entry

    def knows(self, client: Client) -> bool:
        return self.serves(client) or (self.kernel.passes and self.guests.get(client.session_id) == client.entry)

    def can_read(self, client: Client) -> bool:
        peer = self.peers.get(client.entry)
        return peer is not None and client.keys != 0 and peer.keys == client.keys and self.knows(client)

    def note_sender(self, place: str) -> None:
        if self.kernel.passes:
            self.senders[place] = None


Route = Callable[[Client], str | None]  # returns the machine that a client's packets currently reach


class Tunnels:
    """All clients and devices of a run. The clients keep sending until the run is over."""

    def __init__(self, world: World, route: Route) -> None:
        self._world = world
        self.route = route
        self.clients: dict[bytes, Client] = {}  # by entry
        self._devices: dict[Kernel, Device] = {}
        self._table: Table | None = None
        self._handshakes = count(1)
        self._ports = count(1_024)
        # In some networks, only the machine that receives a client's packets may send to that client.
        self._lets_all_send = world.plan.is_calm or Random(f"tunnels:{world.plan.seed}").random() < 0.7
        world.later(SEND_EVERY_NS, self._send_all)

    def device_of(self, kernel: Kernel) -> Device:
        if kernel not in self._devices:
            self._devices[kernel] = Device(kernel)
        return self._devices[kernel]

    def devices(self) -> list[Device]:
        """Return the devices of all machines that are powered on."""
        return [self.device_of(kernel) for kernel in self._world.kernels.all]

    def reached_by(self, client: Client) -> Device | None:
        node_id = self.route(client)
        return None if node_id is None else self.device_of(self._world.machines[node_id].kernel)

    # --- what clients do -------------------------------------------------------------------------------------
    def roam(self, client: Client) -> None:
        """Give the client a new endpoint."""
        client.place = self._new_place()

    def _new_place(self) -> str:
        return f"198.51.100.1:{next(self._ports)}"

    def _send_all(self) -> None:
        if (leader := self._world.leader()) is not None:
            self._follow(leader.core.replica.machine.table)
        for client in self.clients.values():
            if client.habit is Habit.TALKS:
                self._send(client)
            elif client.habit is Habit.LISTENS:
                self._receive(client)
        if not self._world.is_over:
            self._world.later(SEND_EVERY_NS, self._send_all)

    def _follow(self, table: Table) -> None:
        """Keep one client for each entry in the table."""
        if table is not self._table:
            self._table = table
            self.clients = {
                entry: self.clients.get(entry) or Client(session_id, entry, self._new_place())
                for session_id, entry in clients_in(table).items()
            }

    def _send(self, client: Client) -> None:
        now = self._world.scheduler.now
        device = self.reached_by(client)
        if device is not None and device.can_read(client):
            device.peers[client.entry].endpoint = client.place
            if device.serves(client):
                device.kernel.hear(client.session_id, client.place)
                device.kernel.exchange_data(client.session_id)
                client.unanswered_since = None  # Even without data it receives keepalives.
                client.served_since = (client.served_since or now) if device.kernel.forwards else None
                return
        elif device is not None:
            device.note_sender(client.place)
        is_overdue = self._has_waited_long(client)
        if not client.keys or (is_overdue and now >= client.initiated_at + REKEY_TIMEOUT_NS):
            client.initiated_at = now
            if device is not None and device.knows(client):
                self._complete(device, client)

    def _receive(self, client: Client) -> None:
        """Send from the internal network to this client. A gateway with stale keys eventually initiates a handshake."""
        if (serving := self._serving(client)) is not None:
            serving.kernel.exchange_data(client.session_id)
            client.unanswered_since = None
        elif self._has_waited_long(client):
            for device in self.devices():
                peer = device.peers.get(client.entry)
                if device.serves(client) and peer is not None and peer.endpoint is not None:
                    self._begin_round(device, client.entry, peer.endpoint, INITIATIONS)

    def _has_waited_long(self, client: Client) -> bool:
        """Record an unanswered packet, and return whether it is time for a new handshake."""
        now = self._world.scheduler.now
        client.served_since = None
        client.unanswered_since = client.unanswered_since or now
        return now >= client.unanswered_since + UNANSWERED_NS

    def _complete(self, device: Device, client: Client) -> None:
        """Complete a handshake between the client and this device. The client's previous keys become invalid."""
        client.keys = next(self._handshakes)
        client.unanswered_since = None
        peer = device.peers[client.entry] = DevicePeer(client.place, client.keys)
        if device.serves(client):
            device.kernel.hear(client.session_id, client.place)
        else:
            device.shaken[client] = client.place
            self._world.later(UNUSED_KEYS_NS, self._drop_if_unused, device, client, peer)

    def _drop_if_unused(self, device: Device, client: Client, peer: DevicePeer) -> None:
        if device.peers.get(client.entry) is peer and device.kernel.peers.get(client.session_id) != client.entry:
            del device.peers[client.entry]
            device.shaken.pop(client, None)

    # --- what attackers do -----------------------------------------------------------------------------------
    def forge(self, device: Device, client: Client) -> None:
        """Deliver a packet whose source is spoofed as the client's endpoint."""
        device.note_sender(client.place)

    def replay(self, device: Device, client: Client) -> None:
        """Deliver a replayed handshake initiation. The device responds to the attacker, who cannot continue."""
        device.note_sender(ATTACKER)
        peer = device.peers.get(client.entry)
        if peer is not None and not peer.keys and device.knows(client):
            peer.endpoint = ATTACKER

    # --- what gateways do ------------------------------------------------------------------------------------
    def carry(self, device: Device, session_id: str, entry: bytes, remote: str | None) -> None:
        """Start serving a client. Any keys that the device already has are kept."""
        peer = device.peers.get(entry)
        if peer is not None and peer.keys and peer.endpoint is not None:
            device.kernel.heard[session_id] = peer.endpoint
        elif remote is not None:
            self._begin_round(device, entry, remote, INITIATIONS)

    def release(self, device: Device, entry: bytes) -> None:
        """Forget a client and its keys."""
        device.peers.pop(entry, None)

    def call(self, device: Device, entry: bytes, remote: str) -> None:
        """Send a few handshake initiations, unless the device has keys for that client."""
        peer = device.peers.get(entry)
        if peer is None or not peer.keys:
            self._begin_round(device, entry, remote, CALL_INITIATIONS, at_once=True)

    def _begin_round(self, device: Device, entry: bytes, remote: str, tries: int, *, at_once: bool = False) -> None:
        peer = device.peers.setdefault(entry, DevicePeer())
        is_under_way = peer.initiations_left > 0
        peer.endpoint = remote
        peer.initiations_left = max(tries, peer.initiations_left)
        if not is_under_way:
            self._world.later(ROUND_TRIP_NS, self._continue_round, device, entry, peer)
        elif at_once:
            self._world.later(ROUND_TRIP_NS, self._initiate, device, entry, peer)

    def _continue_round(self, device: Device, entry: bytes, peer: DevicePeer) -> None:
        if device.peers.get(entry) is peer and device.kernel in self._world.kernels.all:
            peer.initiations_left -= 1
            if peer.initiations_left:
                self._world.later(REKEY_TIMEOUT_NS, self._continue_round, device, entry, peer)
            self._initiate(device, entry, peer)

    def _initiate(self, device: Device, entry: bytes, peer: DevicePeer) -> None:
        client = self.clients.get(entry)
        if client is None or client.habit is Habit.IS_OFF or client.place != peer.endpoint:
            return
        if device.peers.get(entry) is not peer or not device.knows(client):
            return
        reached = self.reached_by(client)
        if reached is device:
            self._complete(device, client)
        elif reached is not None and self._lets_all_send:
            reached.note_sender(client.place)

    # --- queries from the checks -----------------------------------------------------------------------------
    def is_served(self, client: Client) -> bool:
        """Whether the client's tunnel works. For a sending client, it must end where the client's packets arrive."""
        return self._serving(client) is not None

    def _serving(self, client: Client) -> Device | None:
        devices = [self.reached_by(client)] if client.habit is Habit.TALKS else self.devices()
        forwarding = (device for device in devices if device is not None and device.kernel.forwards)
        return next((device for device in forwarding if device.serves(client) and device.can_read(client)), None)

    def unserved(self, table: Table) -> list[str]:
        """Describe the clients in this table that are powered on but have no tunnel."""
        wrong = []
        for session_id, entry in clients_in(table).items():
            client = self.clients.get(entry)
            if client is None:
                wrong.append(f"{session_id} has not started sending")
            elif client.habit is not Habit.IS_OFF and not self.is_served(client):
                at = [device.kernel.node_id for device in self.devices() if device.serves(client)]
                wrong.append(f"{session_id} has no tunnel: it reaches {self.route(client)}, and is installed at {at}")
        return wrong


def clients_in(table: Table) -> dict[str, bytes]:
    """Return the client entries in a shared table, by session id."""
    entries = table.entries.items()
    return {name.removeprefix(Gateway.prefix): entry for name, entry in entries if name.startswith(Gateway.prefix)}
