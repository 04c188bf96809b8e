"""The data path for `balanced` mode, which also reports what it sees of the clients that it does not serve.

WireGuard emits no events, so the only way to find a completed handshake is to dump all peers. That is worthwhile after
a packet from an unknown sender, meaning anyone but a served client. Since anyone can send such packets, the dumps have
a time budget.
"""

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Mapping

from raftstore.config import WireguardTable
from raftstore.gate import Gate, GateError
from raftstore.gateway.modes.balanced import Heard
from raftstore.system.programs import CommandError, NotReadyYet
from raftstore.wireguard.kernel.data_path import KernelPath, OuterAddress
from raftstore.wireguard.kernel.device import Peer, usable_endpoint
from raftstore.wireguard.kernel.findings import Finding
from raftstore.wireguard.kernel.senders import AGAIN_MS, SenderWatch, without_senders
from raftstore.wireguard.modes.balanced_device import StandbyDevice, standby_peer

ASKING_SHARE = 0.2  # the largest share of time spent polling the device for handshakes and initiating them
ASKING_BURST_S = 0.5  # This much of that time can be saved up, so that a client is fetched without delay.
ASK_EVERY_S = 2.0  # even if no sender was seen
ASK_UNHEARD_EVERY_S = 0.25  # if senders cannot be seen, because there is no eBPF
# After an unknown sender's packet, the one that completes its handshake may not be captured.
EXPECT_S = 1.5 * AGAIN_MS / 1_000


class BalancedPath(KernelPath):
    """A data path whose device has standby peers. As in `KernelPath`, all methods block."""

    device: StandbyDevice

    def __init__(self, settings: WireguardTable, node_id: str, make_virtual_ip: Callable[[], OuterAddress]) -> None:
        super().__init__(settings, node_id, make_virtual_ip)
        self._watch: SenderWatch | None = None
        self._watch_findings: list[Finding] = []
        self._budget = _Budget()
        self._ask_at_s = 0.0  # at the latest
        self._expect_until_s = 0.0
        self._table: Mapping[str, bytes] = {}
        self._read: dict[bytes, Peer | None] = {}  # the standby peer for each entry, or None if it is corrupt
        self._blanks: dict[str, Peer] = {}  # the standby peers by key
        self._session_ids: dict[str, str] = {}  # by key
        self._proofs: dict[str, str] = {}  # not yet returned by `listen`, by key

    def _make_device(self, key: str) -> StandbyDevice:
        return StandbyDevice(self._settings.device, key=key, port=self._settings.port)

    def open(self, gate: Gate | None) -> None:
        """Set everything up, and listen on `outer`. Without eBPF, the mode reacts slowly and warns."""
        super().open(gate)
        self._table = {}  # The key file may have changed, which changes which entries are valid.
        self._read = {}
        try:
            self._watch = SenderWatch(self._settings.outer, self._settings.port)
            self._watch_findings = []
        except GateError as problem:
            self._watch_findings = [without_senders(problem)]
        except OSError as problem:
            raise NotReadyYet(f"cannot listen on {self._settings.outer}: {problem.strerror}") from None

    def close(self) -> None:
        """Also stop listening."""
        super().close()
        if self._watch is not None:
            self._watch.close()
            self._watch = None

    def findings(self) -> list[Finding]:
        """Also report if senders cannot be detected."""
        return super().findings() + self._watch_findings

    def listen(self, clients: Mapping[str, bytes]) -> Heard:
        """Sync the standby peers with these entries, and return the new handshakes and the unknown senders."""
        senders = set() if self._watch is None else self._watch.senders()
        senders = {sender for sender in senders if not self.probe_peer.is_prober(sender)}
        if senders.difference(self.device.connected_from):
            self._ask_at_s = 0.0
            self._expect_until_s = time.monotonic() + EXPECT_S
        if clients is not self._table:
            self._read_table(clients)
        self._attend_if_due()
        proofs = {self._session_ids[key]: remote for key, remote in self._proofs.items() if key in self._session_ids}
        self._proofs = {}
        return Heard(proofs, senders.difference(self.device.connected_from))

    def begin_rounds(self, handshakes: Iterable[tuple[str, str]]) -> None:
        """Send handshake initiations to these sessions' clients at these endpoints. `listen` retries them."""
        for session_id, remote in handshakes:
            blank = self._read.get(self._table.get(session_id, b""))
            if blank is not None and blank.key not in self._proofs and (endpoint := usable_endpoint(remote)):
                self.device.begin_round(blank.key, endpoint)
        self._attend_if_due()

    def _read_table(self, clients: Mapping[str, bytes]) -> None:
        known = self._read
        self._read = {entry: known[entry] if entry in known else self._blank(entry) for entry in clients.values()}
        blanks = {session_id: blank for session_id, entry in clients.items() if (blank := self._read[entry])}
        self._blanks = {blank.key: blank for blank in blanks.values()}
        self._session_ids = {blank.key: session_id for session_id, blank in blanks.items()}
        self._table = clients
        self._ask_at_s = 0.0

    def _blank(self, entry: bytes) -> Peer | None:
        try:
            return standby_peer(self.entries.read(entry).peer)
        except CommandError:  # The client's owner reports the error when it tries to serve it.
            return None

    def _attend_if_due(self) -> None:
        now_s = time.monotonic()
        is_due = now_s >= self._ask_at_s or now_s < self._expect_until_s or self.device.needs_attention()
        if not is_due or not self._budget.has_time():
            return
        try:
            self.check_devices()
        except NotReadyYet:  # The gateway notices at its next poll, and reopens the data path.
            return
        with self._budget.spending():
            proofs, to_initiate = self.device.attend(self._blanks, self.handshakes.waiting)
            self._proofs |= proofs
            self.handshakes.answer_hints(to_initiate)
        self._ask_at_s = time.monotonic() + (ASK_UNHEARD_EVERY_S if self._watch is None else ASK_EVERY_S)


class _Budget:
    """A token bucket of seconds. Started work always finishes, and any overdraft is paid back afterward."""

    def __init__(self) -> None:
        self._left_s = ASKING_BURST_S
        self._filled_at_s = time.monotonic()

    def has_time(self) -> bool:
        now_s = time.monotonic()
        self._left_s = min(ASKING_BURST_S, self._left_s + ASKING_SHARE * (now_s - self._filled_at_s))
        self._filled_at_s = now_s
        return self._left_s > 0

    @contextlib.contextmanager
    def spending(self) -> Iterator[None]:
        start_s = time.monotonic()
        try:
            yield
        finally:
            self._left_s -= time.monotonic() - start_s
