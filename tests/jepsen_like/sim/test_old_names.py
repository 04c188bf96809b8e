"""The simulator's modules can still be imported by their released names."""

import subprocess
import sys
from importlib import import_module

import pytest

from jepsen_like.sim.old_names import MOVED


def test_an_old_name_is_the_same_module() -> None:
    for old, new in MOVED.items():
        module = import_module(f"jepsen_like.sim.{old}")
        assert module is import_module(f"jepsen_like.sim.{new}")
        assert module.__spec__.name == f"jepsen_like.sim.{new}"


def test_every_form_of_import_works_in_a_new_process() -> None:
    program = """
from jepsen_like.sim.faults_network import NetworkFaults
from jepsen_like.sim import plan
import jepsen_like.sim.world
from jepsen_like.sim.faults import Faults

print(issubclass(Faults, NetworkFaults), plan.Plan.__name__, jepsen_like.sim.world.World.__name__)
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "True Plan World\n"


def test_an_unknown_name_is_still_an_error() -> None:
    with pytest.raises(ModuleNotFoundError, match=r"jepsen_like\.sim\.nothing"):
        import_module("jepsen_like.sim.nothing")
