"""A small cluster of links on loopback, with real certificates."""

import asyncio
import contextlib
import dataclasses
import random
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from raftstore.members import Hello
from raftstore.protocol.codec import FrameDecoder, FrameType, encode_frame
from raftstore.system.clock import SystemClock
from raftstore.testing.waiting import until
from raftstore.transport.certs import Issued, create_ca, issue_node
from raftstore.transport.counters import LinkEvent
from raftstore.transport.hello import LocalIdentity, encode_hello
from raftstore.transport.interfaces import Endpoint, LinkLimits
from raftstore.transport.links import PeerLinks
from raftstore.transport.tls import TlsFiles

CLUSTER = "test"
CLUSTER_ID = "ab" * 16
STORE = 9
ANY_PORT = Endpoint("127.0.0.1", 0)
NOWHERE = Endpoint("127.0.0.1", 1)  # Nothing listens there.
QUICK = LinkLimits(
    ping_interval_ms=40,
    idle_timeout_ms=400,
    handshake_timeout_ms=2_000,
    backoff_min_ms=5,
    backoff_max_ms=40,
    dial_delay_ms=60_000,  # so that one side dials and a test knows which
    relisten_ms=20,
    resolve_again_ms=20,
)


@dataclass
class Recorder:
    """A handler that records its calls in order."""

    events: list[tuple[str, str, object]] = field(default_factory=list)
    batches: int = 0
    on_each: Callable[[str, bytes], None] | None = None

    def peer_connected(self, peer_id: str, hello: Hello) -> None:
        self.events.append(("up", peer_id, hello))

    def peer_disconnected(self, peer_id: str, reason: LinkEvent) -> None:
        self.events.append(("down", peer_id, reason))

    def receive(self, peer_id: str, payload: bytes) -> None:
        self.events.append(("message", peer_id, payload))
        if self.on_each is not None:
            self.on_each(peer_id, payload)

    def removed_by(self, peer_id: str, map_version: int) -> None:
        self.events.append(("removed", peer_id, map_version))

    def replaced_by(self, peer_id: str) -> None:
        self.events.append(("replaced", peer_id, None))

    def refused_as_duplicate(self, peer_id: str, detail: str, evidence: int) -> None:
        self.events.append(("duplicate", peer_id, evidence))

    def awaits_address(self, is_waiting: bool) -> None:
        self.events.append(("address", "", is_waiting))

    def end_of_inputs(self) -> None:
        self.batches += 1

    def messages(self, peer_id: str) -> list[bytes]:
        return [what for kind, who, what in self.events if kind == "message" and who == peer_id]  # type: ignore[misc]

    def downs(self) -> list[object]:
        return [what for kind, _, what in self.events if kind == "down"]

    def ups(self) -> list[Hello]:
        return [what for kind, _, what in self.events if kind == "up"]  # type: ignore[misc]


class Pki:
    """A certificate authority and the certificates that it issued, in one directory."""

    def __init__(self, directory: Path, cluster: str = CLUSTER) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.cluster = cluster
        self.ca = create_ca(cluster)
        self.ca.write(directory / "ca.pem", directory / "ca.key")

    def files(self, name: str) -> TlsFiles:
        return TlsFiles(self.directory / "ca.pem", self.directory / f"{name}.pem", self.directory / f"{name}.key")

    def put(self, name: str, issued: Issued) -> TlsFiles:
        files = self.files(name)
        issued.write(files.cert, files.key, overwrite=True)
        return files

    def node(self, node_id: str) -> TlsFiles:
        files = self.files(node_id)
        return files if Path(files.cert).exists() else self.put(node_id, issue_node(self.ca, self.cluster, node_id))


@dataclass
class Peer:
    links: PeerLinks
    handler: Recorder
    local: LocalIdentity
    addresses: dict[str, tuple[Endpoint, ...]]

    @property
    def node_id(self) -> str:
        return self.local.node_id

    @property
    def bound(self) -> Endpoint:
        """The address on which this node listens, with its real port."""
        return self.links._listener.bind  # type: ignore[union-attr, return-value]

    def locate(self, peer_id: str, *addresses: Endpoint) -> None:
        """Tell this node where one of its peers is."""
        self.addresses[peer_id] = addresses
        self.links.follow(self.addresses)


def make(
    pki: Pki | None,
    node_id: str,
    members: Iterable[str],
    *,
    limits: LinkLimits = QUICK,
    files: TlsFiles | None = None,
    bind: Endpoint = ANY_PORT,
    **identity: object,
) -> Peer:
    """One node's links, not started; the others' addresses come with `introduce`."""
    local = LocalIdentity(CLUSTER, node_id, random.getrandbits(64), STORE)
    local = dataclasses.replace(local, **identity)  # type: ignore[arg-type]
    handler = Recorder()
    tls = None if pki is None else (files or pki.node(node_id))
    links = PeerLinks(
        local=local,
        peers=dict.fromkeys(members, NOWHERE),  # the table of its cluster.conf
        bind=bind,
        tls=tls,
        handler=handler,
        clock=SystemClock(),
        limits=limits,
    )
    return Peer(links, handler, local, dict.fromkeys(members, (NOWHERE,)))


def introduce(*peers: Peer) -> None:
    """Tell each started node the addresses of its peers."""
    for one in peers:
        for other in peers:
            if other.node_id in one.addresses:
                one.locate(other.node_id, other.bound)


@contextlib.asynccontextmanager
async def running(*peers: Peer) -> AsyncIterator[None]:
    """Start the peers, introduce them to each other, and close them at the end."""
    try:
        for peer in peers:
            await peer.links.start()
        introduce(*peers)
        yield
    finally:
        for peer in peers:
            await peer.links.close()


async def linked(one: Peer, other: Peer) -> None:
    await until(lambda: other.node_id in one.links.connected(), f"{one.node_id} connected to {other.node_id}")
    await until(lambda: one.node_id in other.links.connected(), f"{other.node_id} connected to {one.node_id}")


@contextlib.contextmanager
def hung_process() -> Iterator[Endpoint]:
    """Yield an address at which the kernel accepts connections that nobody reads."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield Endpoint(*listening.getsockname())


class Stranger:
    """A client that writes single frames, so that a test can break any rule of the protocol."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self._decoder = FrameDecoder()
        self._frames: list[tuple[int, bytes]] = []

    @classmethod
    async def connect(cls, address: Endpoint, files: TlsFiles | None = None) -> Stranger:
        return cls(*await asyncio.open_connection(*address, ssl=context(files), server_hostname="" if files else None))

    async def frame(self, timeout_s: float = 5) -> tuple[int, bytes] | None:
        """The next frame, None at the end of the stream."""
        async with asyncio.timeout(timeout_s):
            while not self._frames:
                data = await self._read()
                if not data:
                    return None
                self._frames += self._decoder.feed(data)
        return self._frames.pop(0)

    async def ended(self, timeout_s: float = 5) -> None:
        """Wait until the other side has closed."""
        async with asyncio.timeout(timeout_s):
            while await self._read():
                pass

    async def _read(self) -> bytes:
        try:
            return await self.reader.read(65_536)
        except OSError, ssl.SSLError:
            return b""

    def write(self, frame_type: FrameType, payload: bytes) -> None:
        self.writer.write(encode_frame(frame_type, payload))

    def hello(self, node_id: str, *, generation: int = 1, incarnation: int = 7, **fields: object) -> None:
        hello = LocalIdentity(CLUSTER, node_id, incarnation, STORE).hello(generation)
        hello = hello._replace(**fields)  # type: ignore[arg-type]
        self.write(FrameType.HELLO, encode_hello(hello))

    async def close(self) -> None:
        self.writer.transport.abort()
        with contextlib.suppress(OSError, ssl.SSLError):
            await self.writer.wait_closed()


def context(files: TlsFiles | None) -> ssl.SSLContext | None:
    """TLS settings of a client that presents these files and checks nothing."""
    if files is None:
        return None
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    made.check_hostname = False
    made.verify_mode = ssl.CERT_NONE
    made.load_cert_chain(files.cert, files.key)
    return made
