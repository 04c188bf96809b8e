"""Known defects, called mutants. They are switched on one at a time, to see how soon the checks find each of them.

A mutant changes only the code under test, in this process and while its context lasts. Faults, callers and checks know
nothing of it. The mutants are defined by subject in `defects_*`. This file joins their tables.
"""

from __future__ import annotations

from jepsen_like.sim.defects import Mutant
from jepsen_like.sim.defects_attach import ATTACH_MUTANTS
from jepsen_like.sim.defects_gateway import GATEWAY_MUTANTS
from jepsen_like.sim.defects_health import HEALTH_MUTANTS
from jepsen_like.sim.defects_members import MEMBER_MUTANTS
from jepsen_like.sim.defects_modes import MODE_MUTANTS
from jepsen_like.sim.defects_node import NODE_MUTANTS
from jepsen_like.sim.defects_ownership import OWNERSHIP_MUTANTS
from jepsen_like.sim.defects_raft import RAFT_MUTANTS
from jepsen_like.sim.defects_restore import RESTORE_MUTANTS
from jepsen_like.sim.defects_service import SERVICE_MUTANTS
from jepsen_like.sim.defects_storage import STORAGE_MUTANTS

MUTANTS: dict[str, Mutant] = {
    **ATTACH_MUTANTS,
    **GATEWAY_MUTANTS,
    **HEALTH_MUTANTS,
    **MEMBER_MUTANTS,
    **MODE_MUTANTS,
    **NODE_MUTANTS,
    **OWNERSHIP_MUTANTS,
    **RAFT_MUTANTS,
    **RESTORE_MUTANTS,
    **SERVICE_MUTANTS,
    **STORAGE_MUTANTS,
}
