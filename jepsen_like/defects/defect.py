"""What a defect of real nodes is."""

from typing import NamedTuple

from jepsen_like.rules.rule import Rule
from jepsen_like.sim.mutants import MUTANTS
from jepsen_like.sim.patching import Mutant


class Defect(NamedTuple):
    """A defect that a real run convicts under the name of `rule`, with any seed."""

    name: str
    rule: Rule
    what_is_wrong: str
    plant: Mutant
    nemesis: str = "none"  # the faults that `test` must request


def of_the_simulator(name: str, rule: Rule, nemesis: str = "none") -> Defect:
    """Reuse one of the simulator's mutants."""
    mutant = MUTANTS[name]
    return Defect(name, rule, mutant.what_is_wrong, mutant.plant, nemesis)
