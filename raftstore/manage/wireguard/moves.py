"""Moves a client to another WireGuard gateway, or the virtual IP with all clients."""

from collections.abc import Awaitable, Callable
from functools import partial

from raftstore.client import Client
from raftstore.config.tables import BALANCED, FLOATING
from raftstore.errors import Rejected
from raftstore.manage.cluster import Cluster
from raftstore.manage.errors import RefusedError
from raftstore.manage.progress import Progress, reporting, silent
from raftstore.manage.views import Unanswered, is_lost_to_majority, lease_of
from raftstore.manage.wireguard.clients import POLL_S, gateways_of, living_session, unknown_client
from raftstore.protocol.gateway_names import ADDRESS
from raftstore.system.polling import Polling
from raftstore.system.shell import shell_command
from raftstore.system.wording import is_a_witness
from raftstore.types import Reason, Session
from raftstore.wireguard.clients.entry import CLIENTS, DISABLED

# How much longer than the announce timeout `wireguard move` waits for the virtual IP. It then reports the problem, and
# the gateway keeps trying.
ADDRESS_GRACE_S = 10.0
ORDER_ATTEMPTS_MAX = 3  # A gateway may renew or update a session just as the request arrives.

_WHY_CLIENTS_STAY = {
    FLOATING: "the gateway with the virtual IP serves all clients. Move them together with "
    "`raftstore wireguard move --to NODE`",
    BALANCED: "a client belongs to the gateway that its packets reach, which would take it back. Change the route or "
    "the balancer, or empty a gateway with `raftstore drain --node NODE`",
}


async def move_wireguard_client(cluster: Cluster, name: str, to: str, *, progress: Progress = silent) -> Session:
    """Move a client to the gateway `to`, keeping its connections. Returns its session after the move.

    Raises RefusedError if the mode is not "shared", if no gateway serves the client now, or if `to` is a witness. If
    `to` already serves the client, this only notifies `progress`.
    """
    cluster.config.node(to)  # This raises ConfigError if there is no such node.
    gateways = cluster.config.wireguard
    if gateways is not None and gateways.mode in _WHY_CLIENTS_STAY:
        why = _WHY_CLIENTS_STAY[gateways.mode]
        raise RefusedError(f'individual clients cannot be moved in "{gateways.mode}" mode: {why}.')
    async with cluster.connect() as client:
        entries = (await client.read_table()).entries
        if CLIENTS + name not in entries:
            if DISABLED + name in entries:
                remedy = shell_command("raftstore wireguard enable", name)
                raise RefusedError(f"{name} is disabled. Run `{remedy}` first.")
            raise unknown_client(name)
        session = await living_session(client, name)
        if session is None:
            raise RefusedError(f"no gateway serves {name} now. `raftstore status` shows which nodes are running.")
        if session.owner == to:
            progress(f"{to} already serves {name}, so nothing was moved.")
            return session
        return await _migrate(cluster, client, session, to)


async def move_wireguard_address(cluster: Cluster, to: str, *, progress: Progress = silent) -> Session:
    """Move the virtual IP to the gateway `to`, in the mode "floating". The clients follow automatically.

    Returns the address's session once `to` has announced it. From then on `to` is the address's home, even if it
    already held it. If it is not announced in time, RefusedError gives the reason and the current holder.
    """
    cluster.config.node(to)  # This raises ConfigError if there is no such node.
    if (mode := gateways_of(cluster).mode) != FLOATING:
        raise RefusedError(
            f'a single gateway holds the virtual IP only in "{FLOATING}" mode, but the mode is "{mode}". To empty a '
            "gateway, run `raftstore drain --node NODE`."
        )
    async with cluster.connect() as client:
        session = await living_session(client, ADDRESS)
        if session is None:
            raise RefusedError("no gateway holds the virtual IP now. `raftstore status` shows why.")
        if session.owner != to:
            await _migrate(cluster, client, session, to)
        else:
            await _make_home(cluster, session)
        async with reporting(progress, f"Waiting until {to} has announced the virtual IP."):
            return await _announced(cluster, client, to)


async def _migrate(cluster: Cluster, client: Client, session: Session, to: str) -> Session:
    """Ask the owner, because only it can move a session."""
    if (now := await client.cluster_map()) and (member := now.member(to)) and not member.owns:
        raise RefusedError(f"{is_a_witness(to)} and serves no clients. Name a gateway.")
    async with cluster.client(cluster.config.node(session.owner)) as owner:
        try:
            return await _order(owner, session, partial(owner.migrate, to=to, timeout_ms=cluster.timeout_ms))
        except Rejected as refusal:
            if refusal.reason is Reason.NODE_NOT_LIVE and (why := await _why_not_live(cluster, session.owner, to)):
                refusal.add_note(f"{why}, so nothing was moved. See `raftstore status`")
            raise


async def _why_not_live(cluster: Cluster, owner: str, to: str) -> str:
    """Return why `to` cannot take a session, as the owner sees it, or an empty string if that is unknown."""
    status = await cluster.status_of(cluster.config.node(owner))
    if isinstance(status, Unanswered):
        return ""
    if is_lost_to_majority(to, [status]):
        return f"{to} is down or unreachable"
    lease = lease_of(status, to)
    return "" if lease and lease["live"] else f"{to} has no lease"


async def _make_home(cluster: Cluster, address: Session) -> None:
    """Keep the virtual IP from returning to another gateway. A holder that finds no stored home becomes the home."""
    holder = cluster.config.node(address.owner)
    status = await cluster.status_of(holder)
    held = None if isinstance(status, Unanswered) else status.get("address")
    if held is not None and held["home"] not in (None, address.owner):
        async with cluster.client(holder) as owner:
            await _order(owner, address, partial(owner.set_value, value=None, timeout_ms=cluster.timeout_ms))


async def _order(owner: Client, session: Session, operation: Callable[..., Awaitable[Session]]) -> Session:
    """Run an operation on a session. Retry if its version has changed but its owner has not."""
    version = session.state_version
    for _ in range(ORDER_ATTEMPTS_MAX - 1):
        try:
            return await operation(session.session_id, expected_version=version)
        except Rejected as refusal:
            current = refusal.session
            if refusal.reason is not Reason.VERSION_MISMATCH or current is None or current.epoch != session.epoch:
                raise
            version = current.state_version
    return await operation(session.session_id, expected_version=version)


async def _announced(cluster: Cluster, client: Client, holder: str) -> Session:
    """Wait until the holder reports that it has announced the address. A failure is not final, because it retries."""
    wait_s = gateways_of(cluster).announce_timeout_ms / 1_000 + ADDRESS_GRACE_S
    polling = Polling(wait_s, POLL_S)
    problem = None
    while True:
        status = await cluster.status_of(cluster.config.node(holder))
        address = None if isinstance(status, Unanswered) else status.get("address")
        if isinstance(status, Unanswered):
            problem = f"it does not answer ({status.reason})"
        elif address is not None:
            problem = address["problem"]
        why = f": {problem.rstrip('.')}" if problem else ""
        session = await living_session(client, ADDRESS)
        if session is None or session.owner != holder:
            now = "no gateway" if session is None else session.owner
            raise RefusedError(f"{holder} did not keep the virtual IP{why}. Now {now} has it; see `raftstore status`.")
        if address is not None and address["state"] == "announced" and address["epoch"] == session.epoch:
            return session
        if not await polling.pause():
            raise RefusedError(
                f"{holder} holds the virtual IP, but has not announced it within {wait_s:g} s{why}. It keeps "
                "trying; see `raftstore status`."
            )
