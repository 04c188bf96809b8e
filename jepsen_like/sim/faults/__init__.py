"""What goes wrong during a run. `injector` starts the faults, and the other modules define them by subject.

Each fault is a method named `_<kind>`. It draws its details from its own random generator, does its damage, and
schedules the repair.

No fault exceeds what the cluster is guaranteed to survive, so a majority always remembers its promises. There are two
exceptions. With `--beyond-drift`, clocks drift more than the configuration allows. And a cluster may lose its majority
permanently, in which case an operator restores it.
"""

from jepsen_like.sim.faults.injector import Faults

__all__ = ["Faults"]
