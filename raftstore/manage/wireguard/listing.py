"""Lists the clients of WireGuard gateways, with what the shared table, their sessions and their gateways say."""

import asyncio
import time
from collections.abc import Container, Mapping
from typing import Literal, NamedTuple

from raftstore.client import Client
from raftstore.manage.cluster import Cluster
from raftstore.manage.views import answers
from raftstore.manage.wireguard.clients import gateways_of
from raftstore.protocol.gateway_names import NOWHERE
from raftstore.status import ClientStatus, DroppedPacket, Status
from raftstore.types import Session, SessionState
from raftstore.wireguard.clients.entry import CLIENTS, ClientEntry, all_clients_in
from raftstore.wireguard.clients.expiry import expiry_of
from raftstore.wireguard.kernel.device import HANDSHAKE_EVERY_S

PAGE = 1_000  # sessions in one answer

ClientState = Literal["connected", "idle", "never_seen", "refused", "waiting", "disabled", "expired", "unknown"]


class WireguardClient(NamedTuple):
    """What the shared table, the session and the gateway say about a client. None means unknown."""

    client: str
    """Its name, which is also the id of its session."""
    addresses: tuple[str, ...]
    """Its addresses in the tunnel."""
    public_key: str
    """Its public key."""
    gateway: str | None
    """The node that owns its session."""
    epoch: int | None
    """The epoch of its session."""
    endpoint: str | None
    """The source address of its packets."""
    last_handshake: int | None
    """Its last handshake, as Unix time in seconds."""
    arrived_at: int | None
    """When it moved to this gateway, as Unix time in seconds."""
    silent_s: int | None
    """How long it took to answer after that move began, in whole seconds. The outage may have been longer."""
    problem: str | None
    """Why the gateway cannot serve it."""
    received_bytes: int | None
    """Bytes that the gateway has received from it since that move."""
    sent_bytes: int | None
    """Bytes that the gateway has sent to it since that move."""
    state: ClientState
    """It is "connected" if it had a handshake in the last three minutes, and otherwise "idle" or "never_seen". It is
    "refused" if there is a `problem`, "waiting" while it has no gateway, and "unknown" if its gateway does not report
    it.
    No gateway serves one that is "disabled" or "expired"."""
    label: str | None
    """Free text for people. It may contain control characters."""
    networks: tuple[str, ...]
    """The networks behind it."""
    has_preshared_key: bool
    """Whether it has a preshared key."""
    dialled_endpoint: str | None
    """The "host:port" that its gateway connects to."""
    keepalive: int | None
    """The interval of its gateway's keepalives, in seconds."""
    expires_at: int | None = None
    """When it expires or expired, as Unix time in seconds."""
    allow: tuple[str, ...] = ()
    """The only destinations that it may reach, or none if it is not restricted."""
    dropped_packets: int | None = None
    """How many of its packets the gateway has refused since that move, if it reports any."""
    last_dropped: DroppedPacket | None = None
    """The last of those, with its `destination`, its `cause`, and the Unix time `at` which it was noticed."""


async def list_wireguard_clients(cluster: Cluster, *, expired: bool = False) -> list[WireguardClient]:
    """Return all clients, disabled ones included, sorted by name. With `expired`, return only those in that state.

    A client's timestamps, byte counts and problem are known only to its gateway. They are None if that gateway does not
    answer. A gateway with more than 1,000 clients reports them only for those most recently used or added.
    """
    gateways_of(cluster)
    async with cluster.connect() as client:
        entries = (await client.read_table()).entries  # This comes first, because the node catches up for it.
        clients = all_clients_in(entries)
        live, rows = await asyncio.gather(_live_sessions(client, clients), cluster.ask_all())
    statuses = answers(rows)
    found = (_described(name, entry, live.get(name), statuses, entries) for name, entry in sorted(clients.items()))
    return [each for each in found if each.state == "expired" or not expired]


async def _live_sessions(client: Client, names: Container[str]) -> dict[str, Session]:
    """Read these sessions from the node's copy, which the caller has just brought up to date."""
    live: dict[str, Session] = {}
    after = None
    while page := await client.list_sessions(limit=PAGE, after=after, consistency="local"):
        wanted = (each for each in page if each.session_id in names)
        live |= {each.session_id: each for each in wanted if each.state is not SessionState.TERMINATED}
        after = page[-1].session_id
    return live


def _described(
    name: str, entry: ClientEntry, session: Session | None, statuses: Mapping[str, Status], entries: Mapping[str, bytes]
) -> WireguardClient:
    reported: ClientStatus | None = None
    if session is not None and session.owner in statuses:
        reported = statuses[session.owner].get("clients", {}).get(name)
    seen = reported or ClientStatus()
    expiry = expiry_of(entries, name)
    withdrawn: ClientState = "expired" if expiry and expiry.has_disabled else "disabled"
    return WireguardClient(
        client=name,
        addresses=entry.addresses,
        public_key=entry.key,
        gateway=None if session is None else session.owner,
        epoch=None if session is None else session.epoch,
        endpoint=None if session is None or session.binding is None else session.binding.remote,
        last_handshake=seen.get("last_handshake"),
        arrived_at=seen.get("arrived_at"),
        silent_s=seen.get("silent_s"),
        problem=seen.get("problem"),
        received_bytes=seen.get("received_bytes"),
        sent_bytes=seen.get("sent_bytes"),
        state=_state(session, reported) if CLIENTS + name in entries else withdrawn,
        label=entry.label,
        networks=entry.networks,
        has_preshared_key=entry.sealed_key is not None,
        dialled_endpoint=entry.endpoint,
        keepalive=entry.keepalive,
        expires_at=None if expiry is None else expiry.at_s,
        allow=entry.allow,
        dropped_packets=seen.get("dropped_packets"),
        last_dropped=seen.get("last_dropped"),
    )


def _state(session: Session | None, reported: ClientStatus | None) -> ClientState:
    if session is None:
        return "waiting"
    if reported is None:
        return "unknown"
    if "problem" in reported:
        return "refused"
    if last_handshake := reported.get("last_handshake"):
        return "connected" if time.time() - last_handshake < HANDSHAKE_EVERY_S else "idle"
    return "never_seen" if (session.binding or session.last_binding or NOWHERE).remote == NOWHERE.remote else "idle"
