"""The single deadline that covers all sessions of a worker. For workers, "never two owners" rests on this module.

A worker serves a handle only until its deadline passes or it reads the handle's `release` event. Four rules make that
safe, even though the worker and its node may each be paused, killed or slow:

1. **The deadline expires before the node's right does** (`Deadline.grant`). The node grants a duration that ends no
   later than `owns` would become false, and so within both the logged lease and the short lease. The worker counts it
   from before its own request, so a delay only shortens it. A takeover, and a new process of this node, wait for that
   lease. A graceful shutdown ends the lease early, so it first waits for each worker (`RemoteWorker.wait_stopped`).
2. **Events come before later deadlines** (`RemoteWorker.renew`). Both share one ordered stream, and the node reports
   all ended handles before it grants a deadline. No session leaves the node's owned set without ending its handle,
   because `Owned` calls one hook for every removal. Many handles end in slices, or on the watchdog's thread, and until
   all their events are queued the node grants nothing. Suppose that the cluster takes a session away without asking: it
   expires, or another node ends it or takes it over. No one else can serve it until the lease that the log had granted
   by then has expired. A later lease counts only once this node has applied the loss, which ends the handle. A deadline
   therefore either lies within the earlier lease, or reaches the worker after the event.
3. **A session is given up voluntarily only after its release** (`RemoteWorker.release`). That means the worker's
   confirmation, or the expiry of its last deadline. A closed connection is neither, because the worker may not have
   noticed it. Moves, terminations and new handles for any worker of this node all wait for the release
   (raftstore/node/handles/release.py).
4. **A fault affects only its own worker** (`RemoteWorker.fail_release`, `RemoteWorker.lose`). A failed release fails
   only the call that waits for it. When a deadline passes, the node ends that worker's handles and no others. By rule
   2, a worker that wakes up learns this before it gets a new deadline.

Handles and deadlines belong to one connection, so a deadline after a reconnect, or from a restarted node, revives no
old handle.

"Slow workers" in docs/concepts/special-cases.md applies these rules to the cases that users see. The others are:

- **The node's lease lapses and comes back.** The lapse ends all handles. Their events precede each deadline from the
  new lease. A session that is still here gets a new handle.
- **`on_release` fails with `release_veto=False`.** The handle has already ended in the process that has run the
  callback, and only that process turns the failure into a confirmation. Traffic that does not check its handle is then
  not covered.
- **The application is between a check and a send, or its event loop is stuck.** It confirms nothing until that step has
  ended, and after three seconds the worker stops renewing (raftstore/host/worker/application.py).
- **A lost worker sends a last value.** It grants nothing. The node saves it only if the session has had no other handle
  since.
- **Another caller binds the session at the same node.** The node refuses an `attach` or a `reattach` until the worker
  has released the session.
- **The worker forks.** In the child no handle is live. It closes its copy of the connection, so it cannot take the
  parent's events. After a fork in C, which skips Python's hooks, calls fail and nothing reads the connection, but
  inherited handles stay live until the deadline that the child has copied.
"""

import asyncio
from collections.abc import Callable

from raftstore.node.requests.admission import Admission

# A worker that has asked for a deadline counts as alive for this long, even if the node had no lease to give.
WORKER_HEARD_MS = 250
# How long a node keeps reading before it gives up on a worker, in case the node itself was the one that was paused.
WORKER_GRACE_S = 0.02
# The longest deadline, unless `cluster.conf` sets `loop_stall_max_ms`. A release waits little longer for a silent
# worker (`RemoteWorker.release`), and its caller would be refused if the deadline had not passed by then.
WORKER_DEADLINE_MAX_MS = 3_000

_NS_PER_MS = 1_000_000
_MILLION = 1_000_000


class Deadline:
    """The deadline granted to one worker.

    It calls `on_passed` once the worker is guaranteed to have stopped serving.
    """

    def __init__(self, runtime: Admission, on_passed: Callable[[], None]) -> None:
        self._runtime = runtime
        self._on_passed = on_passed
        self._granted_ns = 0  # No deadline that the worker may have received ends later than this.
        self._heard_until_ns = 0
        self._timer: asyncio.TimerHandle | None = None

    @property
    def may_run(self) -> bool:
        """Whether the worker may still consider a deadline valid."""
        return self._runtime.clock.now_ns() < self._granted_ns

    def grant(self) -> int:
        """Return how many milliseconds the worker may serve, counted from before its request."""
        now_ns = self._runtime.clock.now_ns()
        until_ns = self._limit_ns()
        if self._runtime.config.stall_limit_follows:
            until_ns = min(until_ns, now_ns + WORKER_DEADLINE_MAX_MS * _NS_PER_MS)
        self._granted_ns = max(self._granted_ns, until_ns)
        self._heard_until_ns = now_ns + WORKER_HEARD_MS * _NS_PER_MS
        self.watch()
        drift_ppm = int(self._runtime.machine.params["max_clock_drift_ppm"])
        return _for_any_drift(max(0, until_ns - now_ns), drift_ppm) // _NS_PER_MS

    def _limit_ns(self) -> int:
        """Return the latest time that a deadline may reach. It is never later than the end of either lease."""
        return self._runtime.owned.own_until_ns if self._runtime.is_open else 0

    def watch(self) -> None:
        """Make sure that `on_passed` is called. A worker without a deadline gets a moment to ask for one."""
        if self._timer is None:
            self._heard_until_ns = self._runtime.clock.now_ns() + WORKER_HEARD_MS * _NS_PER_MS
            self._check()

    def _check(self, *, is_last: bool = False) -> None:
        loop = asyncio.get_running_loop()
        left_ns = max(self._granted_ns, self._heard_until_ns) - self._runtime.clock.now_ns()
        if left_ns > 0:
            self._timer = loop.call_later(left_ns / 1e9, self._check)
        elif not is_last:
            self._timer = loop.call_later(WORKER_GRACE_S, lambda: self._check(is_last=True))
        else:
            self._timer = None
            self._on_passed()


def _for_any_drift(duration_ns: int, drift_ppm: int) -> int:
    """Shorten a duration, so that it ends on a worker with a slow clock before it ends on a node with a fast one."""
    return duration_ns * (_MILLION - drift_ppm) // (_MILLION + drift_ppm)
