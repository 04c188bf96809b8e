"""Three nodes with hosts run for three days on the virtual clock, with the default retention. Their cost levels off.

The cluster is a scale model. Rates and limits are divided by SCALE, and the periods of its timers are multiplied by it.
So each tick has as much work as at full size, and each limit is reached at the same hour.

On the first day, ended sessions stay just below the half of `sessions_max` at which the cluster forgets them early.
The other two days are alike. Each begins with a jump in the rate of new ids. `-s` prints the figures of each hour.

`pytest --part aging -n 0 -s` runs it in about three minutes. It fails if a login is refused, if the log bytes for each
call grow, or if any container keeps growing or outgrows the stored sessions.
"""

import asyncio
import itertools
from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from importlib import import_module

import pytest

from raftstore import Reason, Rejected
from raftstore.config.tables import SessionsTable, StorageTable, TimingTable
from raftstore.core.replica import Replica
from raftstore.node.disk.persistence import POLLS_PER_S
from raftstore.transport.interfaces import LinkLimits
from tests.node.handles.rig import address, servers
from tests.support.census import census

SCALE = 200
NODES = 3
DAY_HOURS = 24
HOUR_S = 3_600
ROUND_S = 100  # The clients of this period arrive together.

# Logins each second, at full size.
FIRST_DAY_RATE = 10
USUAL_RATE = 20
JUMP_RATE = 200
JUMP_HOURS = 3
RETURNING_RATE = 30
RETURNING_IDS = 20_000 // SCALE
ABANDONED_EVERY = 10  # One in so many new clients never logs out, so its session expires.
ABANDONED_TTL_MS = 1_800_000

SESSIONS_MAX = SessionsTable().sessions_max // SCALE
TIMERS = (
    "heartbeat_interval_ms",
    "election_timeout_min_ms",
    "election_timeout_max_ms",
    "lease_ttl_ms",
    "op_timeout_ms",
)
LONGEST = {"loop_stall_max_ms": 60_000, "op_timeout_max_ms": 600_000}  # The configuration allows no more.
SETTINGS = {
    "timing": {name: getattr(TimingTable(), name) * SCALE for name in TIMERS} | LONGEST,
    "sessions": {"sessions_max": SESSIONS_MAX},
    "storage": {"snapshot_every_entries": StorageTable().snapshot_every_entries // SCALE},
}
MULTIPLIED = (
    "core.core.TICK_NS",
    "core.core.TICK_EARLY_NS",
    "core.core.STAYS_MS",
    "core.leader.FORGET_AFTER_MS",
    "core.leader.OWN_TIMEOUT_MS",
    "core.lease.OWN_TIMEOUT_MS",
    "core.replica.COMPARE_EVERY_MS",
    "core.replica.OWN_TIMEOUT_MS",
    "local.START_TIMEOUT_MS",
    "node.handles.reconciler.RECONCILE_INTERVAL_S",
    "ownership.sweep.SLOT_MS",
)
DIVIDED = (
    "core.agreement.SUMS_KEPT",
    "node.disk.persistence.KEEP_BYTES",
    "ownership.events.RECENT_EVENTS_MAX",
    "ownership.sessions.UNPACKED_KEPT",
    "ownership.sessions.PACK_MIN",
)

# From the second day to the third, a steady leak grows by half. The log's tail, which is cut every five hours or so,
# can differ by a fifth between hourly samples.
GROWTH_MAX = 1.25
SLACK_ENTRIES = 50  # for small containers, whose size depends on the moment
ENTRIES_PER_SESSION_MAX = 2  # in any one container of a node
LOG_GROWTH_MAX = 1.5  # of the bytes for each call, from the first hour to any other. Forgetting costs a little.

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1_200)]


@dataclass
class Hour:
    calls: int = 0
    refused: int = 0  # logins that got LIMIT_EXCEEDED
    log_bytes: int = 0
    sessions: int = 0  # at its end, as are the sizes
    sizes: Counter[str] = field(default_factory=Counter)

    @property
    def bytes_per_call(self):
        return self.log_bytes / self.calls


def scale_down(patch):
    """Apply SCALE to the limits and periods that `cluster.conf` has no key for."""
    for path in (*MULTIPLIED, *DIVIDED):
        module_name, _, name = f"raftstore.{path}".rpartition(".")
        module = import_module(module_name)
        value = getattr(module, name)
        patch.setattr(module, name, value * SCALE if path in MULTIPLIED else max(1, value // SCALE))
    patch.setattr("raftstore.node.runtime.POLLS_PER_S", POLLS_PER_S / SCALE)
    periods = ("ping_interval_ms", "idle_timeout_ms", "check_address_ms")
    slower = {name: getattr(LinkLimits(), name) * SCALE for name in periods}
    patch.setattr("raftstore.node.environment.LinkLimits", partial(LinkLimits, **slower))


def new_ids_rate(hour):
    if hour < DAY_HOURS:
        return FIRST_DAY_RATE
    return JUMP_RATE if hour % DAY_HOURS < JUMP_HOURS else USUAL_RATE


class Clients:
    """Logs clients in and out at all nodes in turn, and records each hour."""

    def __init__(self):
        self.hours = [Hour()]
        self._new = itertools.count()
        self._returning = itertools.cycle(range(RETURNING_IDS))

    async def live_an_hour(self, cluster):
        loop = asyncio.get_running_loop()
        new_count = new_ids_rate(len(self.hours) - 1) * ROUND_S // SCALE
        returning_count = RETURNING_RATE * ROUND_S // SCALE
        for turn in range(HOUR_S // ROUND_S):
            ends_s = loop.time() + ROUND_S
            host = cluster[turn % NODES].host
            async with asyncio.TaskGroup() as visits:
                for number in itertools.islice(self._new, new_count):
                    visits.create_task(self._visit(host, f"new-{number:028}", leaves=bool(number % ABANDONED_EVERY)))
                for number in itertools.islice(self._returning, returning_count):
                    visits.create_task(self._visit(host, f"returning-{number:022}", leaves=True))
            await asyncio.sleep(ends_s - loop.time())

    async def _visit(self, host, session_id, *, leaves):
        hour = self.hours[-1]
        hour.calls += 1
        try:
            handle = await host.login(session_id, binding=address(), ttl_ms=None if leaves else ABANDONED_TTL_MS)
        except Rejected as refusal:
            if refusal.reason is not Reason.LIMIT_EXCEEDED:
                raise
            hour.refused += 1
            return
        if leaves:
            hour.calls += 1
            await handle.logout()


async def three_days(patch):
    clients = Clients()
    apply = Replica.apply

    def counting_apply(replica, index, term, data):
        if replica.node_id == "vpn-1":
            clients.hours[-1].log_bytes += len(data)
        return apply(replica, index, term, data)

    patch.setattr(Replica, "apply", counting_apply)
    async with servers(NODES, settings=SETTINGS) as cluster:
        for number in range(3 * DAY_HOURS):
            await clients.live_an_hour(cluster)
            hour = clients.hours[-1]
            hour.sessions = cluster[0].node.status()["sessions_total"]
            hour.sizes = census()
            print(
                f"hour {number + 1}: {hour.sessions} sessions, {hour.calls} calls, {hour.refused} refused, "
                f"{hour.bytes_per_call:.0f} bytes of log for each, {hour.sizes.total()} entries and objects"
            )
            clients.hours.append(Hour())
    return clients.hours[:-1]


@pytest.fixture(scope="module")
def hours():
    with pytest.MonkeyPatch.context() as patch:
        scale_down(patch)
        return asyncio.run(three_days(patch))


def largest(hours):
    """Return the greatest size that each container had in those hours."""
    sizes: Counter[str] = Counter()
    for hour in hours:
        sizes |= hour.sizes
    return sizes


def test_ended_sessions_reach_the_share_at_which_they_are_forgotten_early(hours):
    assert hours[DAY_HOURS - 1].sessions < SESSIONS_MAX // 2 <= min(hour.sessions for hour in hours[DAY_HOURS:])


def test_no_login_is_refused(hours):
    assert sum(hour.refused for hour in hours) == 0


def test_the_log_bytes_for_each_call_level_off(hours):
    assert max(hour.bytes_per_call for hour in hours) <= LOG_GROWTH_MAX * hours[0].bytes_per_call


def test_the_size_of_every_container_levels_off(hours):
    second, third = largest(hours[DAY_HOURS : 2 * DAY_HOURS]), largest(hours[2 * DAY_HOURS :])
    grown = {
        name: (second[name], size) for name, size in third.items() if size > GROWTH_MAX * second[name] + SLACK_ENTRIES
    }
    assert grown == {}


def test_no_container_outgrows_the_stored_sessions(hours):
    """One that keeps something of each call for a day levels off too, but at a size that no limit bounds."""
    entries_max = NODES * ENTRIES_PER_SESSION_MAX * hours[DAY_HOURS - 1].sessions
    assert {name: size for name, size in hours[DAY_HOURS - 1].sizes.items() if size > entries_max} == {}
