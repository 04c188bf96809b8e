"""Known defects, called mutants. They are enabled one at a time to measure how quickly the checks find them.

A mutant changes only the code under test, in this process and for the duration of its context. Faults, callers and
checks are unaware of it. The modules of this folder define the mutants by subject, and this one merges their tables.

**Defects that cannot be planted.** Some rules are covered by a second rule. Removing just one of them breaks no
guarantee, whatever happens, so the simulator cannot detect it. These rules have dedicated tests.

- **A late rejection makes the leader forget what a follower has.** That costs one more message. The follower still
  keeps what matches. `tests/raft/test_progress.py` covers it.
- **After a full cluster restart, the leader lets cluster time jump too far.** The ownership machine limits every jump
  again. `tests/core/test_cluster_clock.py` and `tests/core/test_leader.py` cover it.
- **One of three checks for previous processes is missing.** The other two are enough. `old-incarnation-accepted`
  removes all three.
- **A node removes a lost session only after the answers of the same entry.** If one of them renews the lease after a
  gap, that empties the owned set anyway. `struck-off-after-answers` removes both.
- **A vote is stored without its name, but with its term.** A second candidate almost never asks in that term.
  `vote-not-persisted` stores neither.
- **`keep` lacks the last value.** The owner then saves it like any other.
  `tests/node/handles/test_open_releases.py` covers it.
- **An arrival does not wait for its predecessor's save, or forgets that the binding was closed.** The commit of its new
  epoch nearly always settles both first. `tests/node/handles/test_predecessors.py` and `test_reconciler.py` cover them.
- **A leader notifies others of a commit while it still answers reads from memory.** No simulated time passes before it
  has applied the entry itself. `tests/core/test_core.py` covers it.
"""

from jepsen_like.sim.mutants.attach import ATTACH_MUTANTS
from jepsen_like.sim.mutants.clones import CLONE_MUTANTS
from jepsen_like.sim.mutants.end_reasons import END_REASON_MUTANTS
from jepsen_like.sim.mutants.gateway import GATEWAY_MUTANTS
from jepsen_like.sim.mutants.hand_overs import HAND_OVER_MUTANTS
from jepsen_like.sim.mutants.health import HEALTH_MUTANTS, MODE_OF_HEALTH
from jepsen_like.sim.mutants.host import CLAIM_MUTANTS, END_MUTANTS, HOST_MUTANTS
from jepsen_like.sim.mutants.last_values import LAST_VALUE_MUTANTS
from jepsen_like.sim.mutants.leadership import LEADERSHIP_MUTANTS
from jepsen_like.sim.mutants.levels import LEVEL_MUTANTS
from jepsen_like.sim.mutants.lifetimes import LIFETIME_MUTANTS
from jepsen_like.sim.mutants.members import MEMBER_MUTANTS
from jepsen_like.sim.mutants.modes import MODE_MUTANTS, MODE_OF
from jepsen_like.sim.mutants.next_attempts import NEXT_ATTEMPT_MUTANTS
from jepsen_like.sim.mutants.node import NODE_MUTANTS
from jepsen_like.sim.mutants.notices import NOTICE_MUTANTS
from jepsen_like.sim.mutants.open_releases import OPEN_RELEASE_MUTANTS
from jepsen_like.sim.mutants.ownership import OWNERSHIP_MUTANTS
from jepsen_like.sim.mutants.promises import PROMISE_MUTANTS
from jepsen_like.sim.mutants.raft import RAFT_MUTANTS
from jepsen_like.sim.mutants.rebinds import REBIND_MUTANTS
from jepsen_like.sim.mutants.restore import RESTORE_MUTANTS
from jepsen_like.sim.mutants.service import SERVICE_MUTANTS
from jepsen_like.sim.mutants.short_lease import SHORT_LEASE_MUTANTS
from jepsen_like.sim.mutants.stops import STOP_MUTANTS
from jepsen_like.sim.mutants.storage import STORAGE_MUTANTS
from jepsen_like.sim.mutants.workers import OVERLOAD_MUTANTS, WORKER_MUTANTS
from jepsen_like.sim.patching import Defect
from raftstore.config.tables import SHARED

SUBJECTS: dict[str, dict[str, Defect]] = {
    "Leases, answers and `owns()`": NODE_MUTANTS,
    "The short lease": SHORT_LEASE_MUTANTS,
    "The ownership machine": OWNERSHIP_MUTANTS,
    "The rules of `attach`": ATTACH_MUTANTS,
    "`SessionHost`": HOST_MUTANTS | CLAIM_MUTANTS | END_MUTANTS,
    "Hand-overs": HAND_OVER_MUTANTS | OPEN_RELEASE_MUTANTS,
    "Why a handle ends": END_REASON_MUTANTS,
    "Last values": LAST_VALUE_MUTANTS,
    "New addresses": REBIND_MUTANTS,
    "A call's next attempt": NEXT_ATTEMPT_MUTANTS,
    "How long a session lasts": LIFETIME_MUTANTS,
    "Handles beside `promise`": PROMISE_MUTANTS,
    "Workers": WORKER_MUTANTS,
    "Workers under overload": OVERLOAD_MUTANTS,
    "Graceful stops and drains": STOP_MUTANTS,
    "Notices": NOTICE_MUTANTS,
    "Gateways": GATEWAY_MUTANTS,
    "Service and hooks": SERVICE_MUTANTS,
    "The modes `floating` and `balanced`": MODE_MUTANTS,
    "Health": HEALTH_MUTANTS,
    "Leader placement": LEADERSHIP_MUTANTS,
    "Changes of the cluster map": MEMBER_MUTANTS,
    "The protocol level": LEVEL_MUTANTS,
    "Cloned machines": CLONE_MUTANTS,
    "Restored clusters": RESTORE_MUTANTS,
    "Elections, replication and reads": RAFT_MUTANTS,
    "Disks": STORAGE_MUTANTS,
}
MUTANTS = {name: defect for table in SUBJECTS.values() for name, defect in table.items()}


def mode_of(name: str) -> str | None:
    """Return the gateway mode that exposes this mutant, or None if it needs no gateways."""
    return SHARED if name in GATEWAY_MUTANTS or name in SERVICE_MUTANTS else (MODE_OF | MODE_OF_HEALTH).get(name)
