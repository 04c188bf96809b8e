"""The simulator's modules can still be imported by their released names."""

import subprocess
import sys
from importlib import import_module

import pytest

from jepsen_like.sim import faults, schedules
from jepsen_like.sim.faults import injector
from jepsen_like.sim.old_names import MOVED
from jepsen_like.sim.schedules import gateways, nodes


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


def test_a_thread_that_joins_an_import_gets_the_real_module() -> None:
    program = """
import sys, threading

has_begun = threading.Event()


def notice(event, arguments):
    if event == "import" and arguments[0].startswith("jepsen_like.sim.cluster."):
        has_begun.set()


sys.addaudithook(notice)
threading.Thread(target=__import__, args=["jepsen_like.sim.world"]).start()
assert has_begun.wait(60)
from jepsen_like.sim.world import World

print(World.__name__)
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "World\n"


def test_an_old_name_is_an_attribute_without_an_import_of_its_own() -> None:
    program = "import jepsen_like.sim; print(jepsen_like.sim.virtual_time.MS)"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "1000000\n"


def test_a_module_that_has_become_a_package_keeps_its_names() -> None:
    assert faults.CONTESTED is injector.CONTESTED
    assert schedules.wrong_leader is nodes.wrong_leader
    assert schedules.GATEWAYS is gateways.GATEWAYS
    assert not hasattr(faults, "nothing")


def test_an_unknown_name_is_still_an_error() -> None:
    with pytest.raises(ModuleNotFoundError, match=r"jepsen_like\.sim\.nothing"):
        import_module("jepsen_like.sim.nothing")
