"""Reaches a running cluster: from cluster.conf to a client for the right node.

Unless the caller names a node, the first ready node in cluster.conf is used, because any ready node can answer for the
cluster. If only the owner may do something, the other nodes refuse and name the owner.

A machine that is powered off looks exactly like a slow one, so only the other nodes can tell them apart. A node that
the majority has lost gets a short grace period, and every other node gets the full timeout.
"""

import asyncio
import functools
import os
import time
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import KW_ONLY, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, Self

import raftstore.client  # It loads `Client` on first use. That dominates a command's run time, and --help needs none.
from raftstore.client import CertificateEnded, Forbidden, Unreachable
from raftstore.client.reading import NameUnresolved
from raftstore.config import ClusterConfig, NodeConfig
from raftstore.config.typed_values import refuse_empty
from raftstore.errors import RaftstoreError
from raftstore.manage.errors import CHECK_DNS, RENEW, USE_OWN_RELEASE, NoNodeAnswersError
from raftstore.manage.installed_node import api_socket
from raftstore.manage.starting import about_nat, runs_as_services, service_start
from raftstore.manage.views import (
    NOT_IN_FILE,
    WAITS_LONGER,
    TimedOut,
    TooOld,
    Unanswered,
    Unresolved,
    View,
    is_lost_to_majority,
    lease_of,
    log_ends,
    member_ids,
)
from raftstore.members import ClusterMap
from raftstore.status import Status
from raftstore.system.shell import quoted
from raftstore.system.text_files import expanded
from raftstore.version import OLDEST_SUPPORTED, is_older

if TYPE_CHECKING:
    from raftstore.manage.credentials import Credentials

TIMEOUT_DEFAULT_S = 5.0
PROBE_TIMEOUT_S = 2.0  # the default time that a node has to report its status
STATUS_TIMEOUT_MAX_S = 30.0  # A long --timeout is meant for a slow operation, and not for a node that is down.
HEAD_START_S = 0.1  # how long the preferred node is asked alone, before the others are asked too
GRACE_S = 0.4  # the minimum extra wait for a node whose answer is not needed
GRACE_FACTOR = 2  # On a slow network or machine, the extra wait is this many times what the other nodes took.
OPERATOR = "operator"  # the name of the client certificate that `raftstore init` writes

LOST_TO_MAJORITY = f"no answer in time, and the other nodes have no connection to it{WAITS_LONGER}"


class _Flaws(NamedTuple):
    """The drawbacks of asking a node that answers. The worst comes first, so that a smaller tuple is better."""

    has_no_majority: bool
    is_avoided: bool
    is_behind: bool  # Without a majority, a node can report only what is in its own log.
    is_witness: bool
    is_draining: bool
    is_not_ready: bool

    @classmethod
    def of(cls, status: Status, *, is_avoided: bool, has_newest_log: bool = True) -> _Flaws:
        lease = lease_of(status, status["node"])
        has_no_majority = not status["quorum"] or bool(status["stopped"])
        return cls(
            has_no_majority=has_no_majority,
            is_avoided=is_avoided,
            is_behind=has_no_majority and not has_newest_log,
            is_witness=status["is_witness"],
            is_draining=lease is not None and lease["draining"],
            is_not_ready=not status["ready"],
        )


def _is_too_old(status: Status) -> bool:
    """Return whether the node's release is no longer supported, so that its status may lack keys."""
    return is_older(status.get("release", ""), OLDEST_SUPPORTED)


def _least_flawed(statuses: dict[str, Status], avoid: str | None) -> str:
    ends = log_ends(statuses)
    newest = max(ends.values())
    flaws = {
        name: _Flaws.of(status, is_avoided=name == avoid, has_newest_log=ends[name] == newest)
        for name, status in statuses.items()
    }
    return min(flaws, key=flaws.__getitem__)


async def _start_clock() -> float:
    """Return the time after new tasks have run their imports and loaded certificates, which is not a node's delay."""
    await asyncio.sleep(0)
    return time.monotonic()


def _grace_s(started_s: float) -> float:
    return max(GRACE_S, GRACE_FACTOR * (time.monotonic() - started_s))


async def _cancel[T](tasks: Collection[asyncio.Task[T]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def _finished(tasks: Iterable[asyncio.Task[View]]) -> list[Status]:
    """The statuses that have arrived so far."""
    views = [task.result() for task in tasks if task.done() and task.exception() is None]
    return [view for view in views if not isinstance(view, Unanswered)]


@dataclass(frozen=True)
class Cluster:
    """A running cluster, as seen from this machine. The procedures take it as their first argument.

    It holds no connection, so there is nothing to close. It reads cluster.conf once, on first use, so create a new one
    after a membership change.
    """

    config_path: Path
    """The path of cluster.conf."""
    node_id: str | None = None
    """The node to ask. By default, any ready node is asked."""
    _: KW_ONLY
    timeout_s: float = TIMEOUT_DEFAULT_S
    """How long to wait for each answer. Allow a minute or more for a drain, a failover or a membership change."""
    cert_path: Path | None = None
    """The client certificate for an API on a TCP port. The default is RAFTSTORE_CERT, or else the operator's.

    On a machine that has neither, the local node's certificate is used, which can read but not change the cluster.
    """
    key_path: Path | None = None
    """Its key. The default is RAFTSTORE_KEY, or else the operator's."""
    status_timeout_s: float | None = None
    """How long to wait for a node's status, up to 30 seconds. Set it if nodes are slow or far away.

    The default is two seconds, and less for a node that the majority has lost.
    """

    def __post_init__(self) -> None:
        refuse_empty(cert_path=self.cert_path, key_path=self.key_path)

    @functools.cached_property
    def config(self) -> ClusterConfig:
        """The parsed cluster.conf. Raises ConfigError if the file is missing or invalid."""
        return ClusterConfig.load(self.config_path)

    @property
    def timeout_ms(self) -> int:
        """The deadline for an operation. The node answers by then, even if it can only say "unknown"."""
        return max(1, min(round(self.timeout_s * 1000), self.config.timing.op_timeout_max_ms))

    @property
    def probe_timeout_s(self) -> float:
        """How long a node may take to report its status before it counts as not answering."""
        if self.status_timeout_s is None:
            return min(self.timeout_s, PROBE_TIMEOUT_S)
        return min(self.status_timeout_s, STATUS_TIMEOUT_MAX_S)

    @property
    def nodes(self) -> tuple[NodeConfig, ...]:
        """The node that `node_id` names, or else all nodes of the cluster."""
        return (self.config.node(self.node_id),) if self.node_id is not None else self.config.nodes

    def at(self, node_id: str | None) -> Self:
        """The same cluster, reached through this node. With None, any ready node is asked."""
        return replace(self, node_id=node_id)

    def client(self, node: NodeConfig, timeout_s: float | None = None) -> raftstore.client.Client:
        """A client for that node. Raises TransportError if its API needs certificates that are missing or invalid."""
        timeout_s = self.timeout_s if timeout_s is None else timeout_s
        if (socket := api_socket(self.config, node)) is not None:
            return raftstore.client.Client(f"unix:{socket}", timeout_s=timeout_s, node_id=node.id)
        from raftstore.transport.certs import read_revoked  # a Unix socket does not need this import

        revoked = read_revoked(self.config.ca_path)
        local = self._local_endpoint(node)
        tls = self._credentials.context()
        return raftstore.client.Client(
            f"https://{node.api.address}", tls, timeout_s, node_id=node.id, revoked=revoked, local_endpoint=local
        )

    def _local_endpoint(self, node: NodeConfig) -> str | None:
        """Return where the node's API listens if the node may run on this machine, or None.

        Many NAT routers do not let a machine reach its own public address. Nothing here proves that this is the node's
        machine, because many have the same private address. The client finds that out from the certificate.
        """
        from raftstore.transport import own_address  # a Unix socket does not need this import

        address = node.api_bind
        if address is None or address == node.api.address:
            return None
        with_keys = [each for each in self.config.nodes if os.path.exists(each.key)]
        if with_keys and node not in with_keys:  # This is another node's machine.
            return None
        if own_address.is_wildcard(address):
            return f"https://{address._replace(host='127.0.0.1')}"  # A socket on "::" accepts IPv4 too.
        return f"https://{address}" if address.is_loopback() or own_address.has_ip(address) else None

    async def status_of(self, node: NodeConfig) -> Status | Unanswered:
        """Return what that node says about itself, or why it did not answer within `probe_timeout_s`."""
        asking = self.client(node, self.probe_timeout_s)  # Fails if our own files are invalid.
        try:
            async with asking as client:
                status = await client.status()
        except Forbidden as refusal:
            own = self._own_node
            if own is None or own.id == node.id or isinstance(await self.status_of(own), Unanswered):
                raise  # The node is running, but our certificate is revoked.
            return Unanswered(str(refusal))  # It may have missed that this machine's node was added.
        except NameUnresolved as problem:
            return Unresolved(problem.detail)
        except RaftstoreError as problem:
            reason = getattr(problem, "detail", "") or str(problem)
            if isinstance(problem.__cause__ or problem.__context__, TimeoutError):
                return TimedOut(reason + WAITS_LONGER)
            if node.api.path is not None and isinstance(problem, Unreachable):
                return Unanswered(f"{reason} at the socket {api_socket(self.config, node)}")
            return Unanswered(reason, certificate_expired=isinstance(problem, CertificateEnded))
        return TooOld(f"it runs a release before {OLDEST_SUPPORTED}") if _is_too_old(status) else status

    async def ask_all(self) -> dict[str, Status | Unanswered]:
        """Ask all `nodes` concurrently, and return the results of `status_of` by node id.

        The cluster map defines the members. If one was added from another machine, the local cluster.conf may lack its
        API address. It is then listed as not answering, so that no procedure overlooks it.
        """
        statuses: list[Status] = []

        async def ask(node: NodeConfig) -> View:
            view = await self.status_of(node)
            if not isinstance(view, Unanswered):
                statuses.append(view)
            return view

        answered = await ask_each(self, self.nodes, ask, statuses)
        views = {node.id: answered.get(node.id, TimedOut(LOST_TO_MAJORITY)) for node in self.nodes}
        if self.node_id is None:
            for name in member_ids(views):
                views.setdefault(name, Unanswered(NOT_IN_FILE))
        return views

    async def map_if_known(self) -> ClusterMap | None:
        """Return the cluster map as any node knows it, or None. This is for callers that can do without one."""
        with suppress(RaftstoreError):
            async with replace(self, node_id=None, timeout_s=PROBE_TIMEOUT_S).connect() as client:
                return await client.cluster_map()
        return None

    @asynccontextmanager
    async def connect(self, avoid: str | None = None) -> AsyncIterator[raftstore.client.Client]:
        """Use this with `async with` to get a client for the node `node_id`, or for the first ready node.

        If none is ready, the most capable node is used, and without a majority the one with the newest log. The node
        `avoid` is used only if no other node has a majority. NoNodeAnswersError says why each node did not answer.
        """
        node = self.nodes[0] if len(self.nodes) == 1 else await self._choose_node(avoid)
        try:
            async with self.client(node) as client:
                yield client
        except Forbidden as refusal:
            if self._own_node is None:
                raise
            directory = self.config.tls_dir
            raise Forbidden(
                f"{refusal}. {directory} has only a node's certificate. Run this in the directory that "
                f"`raftstore init` created, or copy {OPERATOR}.pem and {OPERATOR}.key from there into {directory}."
            ) from None

    async def _choose_node(self, avoid: str | None) -> NodeConfig:
        silent: dict[str, Unanswered] = {}
        answered: dict[str, Status] = {}
        for name, status in (await self._ask_until_ready(avoid)).items():
            if isinstance(status, Unanswered):
                silent[name] = status
            else:
                answered[name] = status
        if answered:
            return self.config.node(_least_flawed(answered, avoid))
        reasons = [f"{name} ({unanswered.reason})" for name, unanswered in silent.items()]
        if any(unanswered.certificate_expired for unanswered in silent.values()):
            raise NoNodeAnswersError(reasons, RENEW)
        if all(isinstance(unanswered, Unresolved) for unanswered in silent.values()):
            raise NoNodeAnswersError(reasons, CHECK_DNS)
        if any(isinstance(unanswered, TooOld) for unanswered in silent.values()):
            raise NoNodeAnswersError(reasons, USE_OWN_RELEASE)
        if runs_as_services(self.config):
            advice = f"Check their machines, and start their services there, for example with `{service_start('ID')}`"
        else:
            advice = f"If none is running, start one with `raftstore run -c {quoted(self.config_path)} --node ID`"
        if nat := about_nat(self.nodes):
            advice += f". {nat}"
        raise NoNodeAnswersError(reasons, advice)

    async def _ask_until_ready(self, avoid: str | None) -> dict[str, View]:
        """Return the first ready node in order of preference, with its status, or else the answers of all nodes.

        Once any node is ready, a preferred node is not awaited if the majority has lost it, and otherwise only for the
        grace period.
        """

        def is_ready(status: Status) -> bool:
            return not any(_Flaws.of(status, is_avoided=status["node"] == avoid))

        first, *others = sorted(self.nodes, key=lambda node: node.id == avoid)
        tasks = {first.id: asyncio.create_task(self.status_of(first))}
        views: dict[str, View] = {}
        try:
            started_s = await _start_clock()
            await asyncio.wait(tasks.values(), timeout=HEAD_START_S)
            if not any(map(is_ready, _finished(tasks.values()))):
                tasks |= {node.id: asyncio.create_task(self.status_of(node)) for node in others}
            for name, task in tasks.items():
                while not task.done() and not any(map(is_ready, _finished(tasks.values()))):
                    pending = [each for each in tasks.values() if not each.done()]
                    await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                if not task.done() and not is_lost_to_majority(name, _finished(tasks.values())):
                    await asyncio.wait([task], timeout=_grace_s(started_s))
                if task.done():
                    view = views[name] = task.result()
                    if not isinstance(view, Unanswered) and is_ready(view):
                        return {name: view}
            return views
        finally:
            await _cancel(tasks.values())

    @property
    def identity(self) -> tuple[Path, Path]:
        """The certificate and key files to present to an API on a TCP port."""
        if self._own_node is not None:
            return self._own_node.cert, self._own_node.key
        directory = self.config.tls_dir
        cert = expanded(self.cert_path or os.environ.get("RAFTSTORE_CERT") or directory / f"{OPERATOR}.pem")
        key = expanded(self.key_path or os.environ.get("RAFTSTORE_KEY") or directory / f"{OPERATOR}.key")
        return cert, key

    @functools.cached_property
    def _own_node(self) -> NodeConfig | None:
        """The local node whose certificate is used because this machine has no other, or None."""
        named = (self.cert_path, self.key_path, os.environ.get("RAFTSTORE_CERT"), os.environ.get("RAFTSTORE_KEY"))
        if any(named) or os.path.exists(self.config.tls_dir / f"{OPERATOR}.key"):
            return None
        here = [node for node in self.config.nodes if os.path.exists(node.key)]
        if len(here) > 1 and os.path.exists(self.config.ca_path.with_suffix(".key")):
            return None  # `init` was run here, so the operator's certificate is missing by mistake.
        # A pod may have all nodes' keys in one secret, or all nodes may keep theirs at the same path.
        return min(here, key=lambda node: node.id != self.node_id, default=None)

    @functools.cached_property
    def _credentials(self) -> Credentials:
        from raftstore.manage.credentials import Credentials  # A Unix socket does not need this import.

        return Credentials(self.config.ca_path, *self.identity)


async def ask_each[T](
    cluster: Cluster,
    nodes: Iterable[NodeConfig],
    ask: Callable[[NodeConfig], Coroutine[None, None, T]],
    statuses: Collection[Status],
) -> dict[str, T]:
    """Run `ask` for all nodes concurrently, and return the results by node id.

    `ask` adds each node's status to `statuses`. Nodes that these show to be lost are left out of the result if
    they do not finish within the grace period.
    """
    tasks = {node.id: asyncio.create_task(ask(node)) for node in nodes}
    try:
        started_s = await _start_clock()
        while pending := {name: task for name, task in tasks.items() if not task.done()}:
            if cluster.status_timeout_s is None and all(is_lost_to_majority(name, statuses) for name in pending):
                await asyncio.wait(pending.values(), timeout=_grace_s(started_s))
                break
            await asyncio.wait(pending.values(), return_when=asyncio.FIRST_COMPLETED)
        return {name: task.result() for name, task in tasks.items() if task.done()}
    finally:
        await _cancel(tasks.values())
