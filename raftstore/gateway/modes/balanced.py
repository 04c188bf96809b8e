"""The mode `balanced`: a router or load balancer chooses a gateway for each client, and that gateway fetches it.

1. **Every gateway can shake hands with every client,** and lets no packet of it pass by that. The data path sees to it.
2. **Only a proof moves a client.** A proof is a handshake that the client has completed with this gateway. It needs an
   answer to a fresh message, so it can be neither forged nor replayed. The owner is not asked whether it still hears
   the client, because the client has changed its keys already. A proof is used once, and forgotten after `PROOF_NS`.
3. **A hint only calls.** A hint is a packet from the client's last endpoint, which anybody can forge. It starts one
   round of handshake initiations, and the client's answer is the proof. There is one round for each client and epoch in
   `CALL_PAUSE_NS`.
4. **A gateway neither calls nor fetches** while it is drained, or is unhealthy and knows of a fitter one.
5. **The automatic takeover stays.** It may choose a gateway that hears nothing of the client. But its handshake
   initiation makes a silent client answer, and that answer is a hint for the right one.
6. **Silence proves little,** because the balancer may still send the answers to a gateway that is lost. So it only
   warns at first. It counts if the gateway hears no client at all, and no other one fetches them within `DETOUR_NS`.

A call holds the session's lock, as `carry` and `release` do. So it never gives back what a release has taken away.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from functools import partial
from itertools import starmap
from typing import NamedTuple, Protocol

from raftstore.config.tables import BALANCED
from raftstore.gateway.modes.mode import NETWORK_LEAVES_S, FetchingMode, ModeContext
from raftstore.gateway_names import NOWHERE
from raftstore.store.gateway_api import Steering
from raftstore.system.clock import SystemClock
from raftstore.types import Binding, Session

LISTEN_S = 0.05
# So long a completed handshake lets a gateway fetch a client, which may be elsewhere by then. A proof lasts at least
# two leases, to outlast a dead owner.
PROOF_NS = 10 * 10**9
# Between two rounds of handshake initiations that hints cause. A client that gets no answer begins a handshake itself
# after this time.
CALL_PAUSE_NS = 15 * 10**9
DETOUR_NS = 45 * 10**9  # for a balancer to notice a lost gateway, and for a client to begin a handshake then
LISTENING = "listening for clients"  # what it is called in the log
CALLS = "handshake initiations"


class Heard(NamedTuple):
    """What has arrived at a data path since it was last asked. All addresses are "host:port"."""

    proofs: Mapping[str, str]  # from where clients that are not served here have completed handshakes, by session id
    senders: Collection[str]  # from where packets have come. Their number is bounded.


class ListeningPath(Protocol):
    """What the mode needs of a data path beyond `Gateway`."""

    async def listen(self) -> Heard:
        """Return what is new. Each handshake is told once."""

    async def call(self, session_id: str, remote: str) -> None:
        """Begin one round of handshake initiations to this endpoint, which ends by itself.

        No packet of a client that is not installed may pass by that. One that is installed stays so, and if it has a
        working session here, nothing happens.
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
        self._endpoints: dict[str, str] = {}  # where each client was last, as far as the cluster knows
        self._clients_at: dict[str, set[str]] = {}  # by endpoint. A NAT may have given the same one to several in turn.
        self._calls: dict[str, Initiation] = {}

    def steering(self) -> Steering:
        """Let a drain wait until the balancer has sent the clients elsewhere. Those that sleep would never be."""
        return Steering(is_fetched=_is_awake, fetch_timeout_s=NETWORK_LEAVES_S)

    def start(self) -> None:
        """Begin to listen."""
        self._context.repeat(LISTENING, self._listen, LISTEN_S)

    def _takes_clients(self) -> bool:
        return self._context.takes_clients() and not self._context.is_leaving() and self.why_forbidden() is None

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
        """Fetch a client that has proven to be here."""
        remote = self._proven_at(session.session_id)
        return NOWHERE._replace(remote=remote) if remote is not None and self._takes_clients() else None

    def note_fetched(self, session_id: str, binding: Binding) -> None:
        """Use the proof up, because whoever fetches the client from here has a newer one."""
        if self._proven_at(session_id) == binding.remote:
            del self._proofs[session_id]

    def install_with(self, session_id: str) -> Binding | None:
        """Use the proof up. Its endpoint is newer than what the cluster knows."""
        remote = self._proven_at(session_id)
        self._proofs.pop(session_id, None)
        return None if remote is None else NOWHERE._replace(remote=remote)

    # --- hints --------------------------------------------------------------------------------------------------------
    def see(self, session: Session) -> None:
        """Remember where the client was last."""
        self._forget_endpoint(session.session_id)
        if (remote := (session.last_binding or NOWHERE).remote) != NOWHERE.remote:
            self._endpoints[session.session_id] = remote
            self._clients_at.setdefault(remote, set()).add(session.session_id)

    def forget(self, session_id: str) -> None:
        """Forget all about a client. A proof holds only for the key with which it was made."""
        self._forget_endpoint(session_id)
        self._proofs.pop(session_id, None)
        self._calls.pop(session_id, None)

    def _forget_endpoint(self, session_id: str) -> None:
        if (remote := self._endpoints.pop(session_id, None)) is not None:
            self._clients_at[remote].remove(session_id)
            if not self._clients_at[remote]:
                del self._clients_at[remote]

    async def _follow_hints(self, senders: Collection[str]) -> None:
        """Call the clients that were last at these endpoints. One that fails keeps no other from being called."""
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

    # --- what operators are told --------------------------------------------------------------------------------------
    def problem(self) -> str | None:
        """A gateway that cannot listen would fetch nobody, so the balancer had better choose another one."""
        error = self._context.last_error(LISTENING)
        return error and f"it cannot listen for clients: {error}"


def _is_awake(session: Session) -> bool:
    """Return whether the client has sent something lately, as far as its gateway has told the cluster."""
    binding = session.binding or NOWHERE
    return binding.remote != NOWHERE.remote and binding.transport_id == NOWHERE.transport_id
