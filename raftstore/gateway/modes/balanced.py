"""`balanced` mode: a router or load balancer chooses a gateway for each client, and that gateway fetches it.

1. **Every gateway can complete a handshake with every client,** without letting any of its packets pass. The data path
   ensures this.
2. **Only a proof moves a client.** A proof is a handshake that the client has completed with this gateway. It needs a
   response to a fresh message, so it can be neither forged nor replayed. The owner is not asked whether it still hears
   the client, because the client has already switched keys. A proof is used once, and forgotten after `PROOF_NS`.
3. **A hint only triggers a handshake.** A hint is a packet from the client's last endpoint, which anyone can forge. It
   starts one round of handshake initiations, and the client's response is the proof. There is at most one round per
   client and epoch every `CALL_PAUSE_NS`.
4. **A gateway neither initiates handshakes nor fetches clients** while it is drained, or is unhealthy and knows of a
   healthier one.
5. **Automatic takeover still applies.** It may choose a gateway that the client's packets do not reach. But that
   gateway's handshake initiation makes a silent client respond, and the response is a hint for the right gateway.
6. **Silence proves little,** because the load balancer may still be sending the responses to a lost gateway. So at
   first it is only a warning. It counts against the gateway if it hears no client at all, and no other gateway fetches
   them within `DETOUR_NS`.

Initiating a handshake holds the session's lock, as `carry` and `release` do, so it can never restore what a release has
removed.
"""

import asyncio
from collections.abc import Collection, Mapping
from functools import partial
from itertools import starmap
from typing import NamedTuple, Protocol

from raftstore.config.tables import BALANCED
from raftstore.gateway.modes.mode import NETWORK_LEAVES_S, FetchingMode, ModeContext
from raftstore.node.gateway_api import Steering
from raftstore.protocol.gateway_names import NOWHERE
from raftstore.system.clock import SystemClock
from raftstore.types import Binding, Session

LISTEN_S = 0.05
# How long a completed handshake entitles a gateway to fetch a client, which may have moved on since. A proof lasts at
# least two lease periods, so that it outlasts a dead owner.
PROOF_NS = 10 * 10**9
# The minimum interval between rounds of handshake initiations triggered by hints. A client that gets no reply starts
# its own handshake after this time.
CALL_PAUSE_NS = 15 * 10**9
DETOUR_NS = 45 * 10**9  # time for a balancer to notice a lost gateway, and for a client to start a handshake
LISTENING = "listening for clients"  # the task's name in the log
CALLS = "handshake initiations"


class Heard(NamedTuple):
    """What has arrived at a data path since it was last polled. All addresses are "host:port"."""

    proofs: Mapping[str, str]  # by session id, the endpoints of handshakes completed by clients not served here
    senders: Collection[str]  # the source addresses of packets. Their number is bounded.


class ListeningPath(Protocol):
    """What the mode needs from a data path beyond `Gateway`."""

    async def listen(self) -> Heard:
        """Return what has arrived since the last call. Each handshake is reported once."""

    async def call(self, session_id: str, remote: str) -> None:
        """Start one round of handshake initiations to this endpoint. The round stops on its own.

        This must not let packets pass for a client that is not installed. An installed client stays installed, and if
        it has a working session here, nothing happens.
        """


class Proof(NamedTuple):
    """A handshake that a client has completed here."""

    remote: str
    until_ns: int


class Initiation(NamedTuple):
    """The last round of handshake initiations to a client."""

    epoch: int
    at_ns: int


class Balanced(FetchingMode):
    """The rules of the mode."""

    name = BALANCED
    detour_ns = DETOUR_NS

    def __init__(self, context: ModeContext, listener: ListeningPath) -> None:
        super().__init__(context)
        self._listener = listener
        self._proofs: dict[str, Proof] = {}
        self._endpoints: dict[str, str] = {}  # each client's last endpoint known to the cluster
        self._clients_at: dict[str, set[str]] = {}  # by endpoint. A NAT may have given the same one to several in turn.
        self._calls: dict[str, Initiation] = {}

    def steering(self) -> Steering:
        """Make a drain wait until the balancer has redirected the clients, except idle ones, which never would be."""
        return Steering(is_fetched=_is_awake, fetch_timeout_s=NETWORK_LEAVES_S)

    def start(self) -> None:
        """Start listening."""
        self._context.repeat(LISTENING, self._listen, LISTEN_S)

    def _takes_clients(self) -> bool:
        return self._context.takes_clients() and not self._context.is_leaving()

    async def _listen(self) -> None:
        heard = await self._listener.listen()
        self._note_proofs(heard.proofs)
        if heard.senders and self._takes_clients():
            await self._context.attempt(CALLS, partial(self._follow_hints, heard.senders))

    # --- proofs -------------------------------------------------------------------------------------------------------
    def _note_proofs(self, proofs: Mapping[str, str]) -> None:
        until_ns = SystemClock.now_ns() + max(PROOF_NS, 2 * self._context.lease_ns())
        for session_id, remote in proofs.items():
            if session_id in self._context.clients() and not self._context.is_installed(session_id):
                self._proofs[session_id] = Proof(remote, until_ns)
                self._context.note_heard()
                self._context.enqueue(session_id)

    def _proven_at(self, session_id: str) -> str | None:
        proof = self._proofs.get(session_id)
        return proof.remote if proof is not None and SystemClock.now_ns() < proof.until_ns else None

    def fetch_with(self, session: Session) -> Binding | None:
        """Fetch a client that has proved that it reaches this gateway."""
        remote = self._proven_at(session.session_id)
        return NOWHERE._replace(remote=remote) if remote is not None and self._takes_clients() else None

    def note_fetched(self, session_id: str, binding: Binding) -> None:
        """Consume the proof, because any gateway that later fetches the client from here has a newer one."""
        if self._proven_at(session_id) == binding.remote:
            del self._proofs[session_id]

    def install_with(self, session_id: str) -> Binding | None:
        """Consume the proof. Its endpoint is newer than what the cluster knows."""
        remote = self._proven_at(session_id)
        self._proofs.pop(session_id, None)
        return None if remote is None else NOWHERE._replace(remote=remote)

    # --- hints --------------------------------------------------------------------------------------------------------
    def see(self, session: Session) -> None:
        """Remember the client's last endpoint."""
        self._forget_endpoint(session.session_id)
        if (remote := (session.last_binding or NOWHERE).remote) != NOWHERE.remote:
            self._endpoints[session.session_id] = remote
            self._clients_at.setdefault(remote, set()).add(session.session_id)

    def forget(self, session_id: str) -> None:
        """Forget a client. A proof is valid only for the key with which it was made."""
        self._forget_endpoint(session_id)
        self._proofs.pop(session_id, None)
        self._calls.pop(session_id, None)

    def _forget_endpoint(self, session_id: str) -> None:
        if (remote := self._endpoints.pop(session_id, None)) is not None:
            self._clients_at[remote].remove(session_id)
            if not self._clients_at[remote]:
                del self._clients_at[remote]

    async def _follow_hints(self, senders: Collection[str]) -> None:
        """Initiate handshakes with the clients last seen at these endpoints. One failure does not stop the rest."""
        hints = [(session_id, remote) for remote in senders for session_id in sorted(self._clients_at.get(remote, ()))]
        outcomes = await asyncio.gather(*starmap(self._call, hints), return_exceptions=True)
        for error in filter(None, outcomes):
            raise error

    async def _call(self, session_id: str, remote: str) -> None:
        session = await self._context.get(session_id)
        if session is not None and self._needs_call(session_id) and self._is_call_due(session):
            self._calls[session_id] = Initiation(session.epoch, SystemClock.now_ns())
            async with self._context.lock(session_id):
                await self._listener.call(session_id, remote)

    def _needs_call(self, session_id: str) -> bool:
        """Return whether nothing else is about to bring the client's packets through this gateway."""
        if self._context.is_heard(session_id):
            return False
        return self._proven_at(session_id) is None and not self._context.is_lock_in_use(session_id)

    def _is_call_due(self, session: Session) -> bool:
        last = self._calls.get(session.session_id)
        return last is None or last.epoch != session.epoch or SystemClock.now_ns() >= last.at_ns + CALL_PAUSE_NS

    # --- status for operators -----------------------------------------------------------------------------------------
    def problem(self) -> str | None:
        """Return why this gateway cannot listen, or None.

        A gateway that cannot listen would fetch no clients, so the balancer should choose another one.
        """
        error = self._context.last_error(LISTENING)
        return error and f"it cannot listen for clients: {error}"


def _is_awake(session: Session) -> bool:
    """Return whether the client was recently active, according to what its gateway reported."""
    binding = session.binding or NOWHERE
    return binding.remote != NOWHERE.remote and binding.transport_id == NOWHERE.transport_id
