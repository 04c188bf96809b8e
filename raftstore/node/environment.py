"""The parts of a node that touch the outside world: disk, threads, connections, audit files, watchdog and randomness.

`Environment` holds a factory for each of them. `PRODUCTION` creates the real ones. The simulator passes its own, which
give the same guarantees, and then runs exactly the same node code.
"""

import logging
import os
import secrets
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from raftstore.audit.trail import AuditTrail
from raftstore.config import ClusterConfig
from raftstore.config.tables import FITTING_STALL_LIMIT_MIN_MS
from raftstore.core.core import Core
from raftstore.members.revoked_names import NOBODY
from raftstore.storage.writer import StorageWorker
from raftstore.system.clock import Clock
from raftstore.system.disk import Disk, OsDisk
from raftstore.system.threads import NodeThread
from raftstore.transport.hello import LocalIdentity
from raftstore.transport.interfaces import LinkLimits
from raftstore.transport.links import PeerLinks
from raftstore.transport.tls import TlsFiles

log = logging.getLogger("raftstore.node")

CHECKS_PER_STALL = 4  # The watchdog detects a stall no later than a quarter of the limit after it is exceeded.

KEEP_ENTRIES = 10_000  # Entries before a snapshot that stay in memory, so that a slow follower need not receive it.


class Watchdog:
    """A thread that calls `on_stall(stalled_ms)` once each time the node's event loop stalls.

    Safety does not depend on this thread: `owns` becomes false on its own when the loop has not run for too long. But
    something must notify the application, and make sure that the node owns nothing when the loop wakes up.

    A limit that follows the lease counts from the loop's last tick, and so ends after the lease. The application must
    not learn of its loss that late, so with `lease_until_ns` a stall is also reported when the lease expires during it.
    """

    def __init__(
        self,
        *,
        clock: Clock,
        stall_max_ms: int,
        last_tick_ns: Callable[[], int],
        on_stall: Callable[[int], None],
        lease_until_ns: Callable[[], int] | None = None,
    ) -> None:
        self._clock = clock
        self._stall_max_ns = stall_max_ms * 1_000_000
        self._last_tick_ns = last_tick_ns
        self._on_stall = on_stall
        self._lease_until_ns = lease_until_ns
        self._stop = threading.Event()
        self._reported_for_ns = -1
        self._thread = NodeThread("raftstore-watchdog", self._run)

    def start(self) -> None:
        """Start the watchdog thread."""
        self._thread.start()

    def stop(self) -> None:
        """Stop the watchdog thread."""
        self._stop.set()

    def set_limit(self, stall_max_ms: int) -> None:
        """Change the limit, because the cluster's timing settings may change."""
        self._stall_max_ns = stall_max_ms * 1_000_000

    def check(self) -> None:
        """Report a stall if the loop's last tick is too long ago."""
        tick_ns = self._last_tick_ns()
        stalled_ns = self._clock.now_ns() - tick_ns
        if stalled_ns > self._limit_ns(tick_ns) and tick_ns != self._reported_for_ns:
            self._reported_for_ns = tick_ns
            self._on_stall(stalled_ns // 1_000_000)

    def _limit_ns(self, tick_ns: int) -> int:
        """Return how long a stall that began at `tick_ns` may last."""
        lease_ns = 0 if self._lease_until_ns is None else self._lease_until_ns() - tick_ns
        if lease_ns <= 0:
            return self._stall_max_ns
        return min(self._stall_max_ns, max(lease_ns, FITTING_STALL_LIMIT_MIN_MS * 1_000_000))

    def _until_next_check_ns(self) -> int:
        interval_ns = self._stall_max_ns // CHECKS_PER_STALL
        tick_ns = self._last_tick_ns()
        left_ns = tick_ns + self._limit_ns(tick_ns) - self._clock.now_ns()
        is_due_sooner = self._lease_until_ns is not None and 0 <= left_ns < interval_ns
        return left_ns + 1_000_000 if is_due_sooner else interval_ns

    def _run(self) -> None:
        while not self._stop.wait(self._until_next_check_ns() / 1e9):
            self.check()


def make_links(
    config: ClusterConfig, node_id: str, core: Core, *, insecure: bool, wait_for_address: bool = False
) -> PeerLinks:
    """Create a node's peer connections from its cluster.conf."""
    node = config.node(node_id)
    return PeerLinks(
        local=local_identity(config, core),
        peers={other.id: other.peer for other in config.nodes},
        bind=node.bind,
        tls=None if insecure else TlsFiles(config.ca_path, node.cert, node.key),
        handler=core,
        clock=core.clock,
        limits=LinkLimits(send_queue_bytes_max=config.limits.send_queue_bytes_max),
        wait_for_address=wait_for_address,
        revoked_in_cluster=partial(_revoked_in_log, core),
        has_stopped=lambda: core.stopped is not None,
    )


def _revoked_in_log(core: Core) -> Mapping[str, int]:
    """Return the revocations of the newest cluster map in the log, committed or not.

    After a restart, a node learns what is committed only from its peers, but it must know whom to refuse before that.
    """
    newest = core.journal.map
    return NOBODY if newest is None else newest.revoked


def local_identity(config: ClusterConfig, core: Core) -> LocalIdentity:
    """Return the identity that a node presents to its peers."""
    levels = core.levels[core.node_id]
    return LocalIdentity(config.cluster, core.node_id, core.incarnation, core.store_id, core.known_map, levels)


@dataclass(frozen=True, slots=True)
class Environment:
    """Factories for the outer parts of a node. Each is called like the production class that it replaces."""

    disk: Callable[[], Disk] = OsDisk
    storage_worker: Callable[..., Any] = StorageWorker  # The simulator's worker is not a subclass.
    audit_trail: Callable[..., AuditTrail] = AuditTrail
    links: Callable[..., PeerLinks] = make_links
    watchdog: Callable[..., Watchdog] = Watchdog
    random_bits: Callable[[int], int] = secrets.randbits  # for incarnations, which must be unique and unguessable
    entropy: Callable[[int], bytes] = os.urandom  # for the ids of new sessions and the names of log segments
    keep_entries: int = KEEP_ENTRIES
    queues_log: bool = True  # whether a separate thread calls the log handlers; virtual time cannot wait for one


PRODUCTION = Environment()
