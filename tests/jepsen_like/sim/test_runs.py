"""Tests of whole simulated runs, which must pass and must be repeatable."""

import os
import subprocess
import sys
from dataclasses import replace
from functools import cache
from importlib import import_module
from pathlib import Path

import pytest

from jepsen_like.sim.plans.bounds import CONSTANTS, RAFT_BOUNDS, small_bounds
from jepsen_like.sim.plans.plan import draw
from jepsen_like.sim.run import Options, Result, plan_of, run_plan, run_seed
from raftstore.ownership import sessions
from raftstore.ownership.machine import StateMachine, Step
from raftstore.ownership.sessions import Sessions
from tests.support.effort import some_of

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]
SHORT = Options(time_limit_s=12)


@cache
def short_run(seed: int, workload: str = "mix") -> Result:
    """The result of a short run, shared by several tests."""
    return run_seed(seed, SHORT._replace(workload=workload))


@pytest.mark.parametrize("seed", some_of(range(6)))
def test_a_seed_passes(seed: int) -> None:
    """A cluster under random load and faults keeps every promise and serves again afterwards."""
    result = short_run(seed)
    assert result.valid is True, result.line()


def test_a_sticky_node_keeps_its_sessions_through_crashes() -> None:
    """A single node, which generates its own session ids, loses power and any part of its unsynced data."""
    result = run_seed(3, Options(workload="sticky"))
    assert result.valid is True, result.line()


@pytest.mark.parametrize("seed", range(2))
def test_real_gateways_serve_each_client_once(seed: int) -> None:
    """Their kernels occasionally fail and hang, on top of all other faults."""
    result = short_run(seed, "gateway")
    assert result.valid is True, result.line()


def test_a_seed_decides_everything() -> None:
    """The same seed gives the same history in another process, in which Python hashes strings differently."""
    code = (
        "from jepsen_like.sim.run import Options, run_seed\n"
        "print(run_seed(3, Options(12)).digest, run_seed(1, Options(12, workload='gateway')).digest)"
    )
    environment = os.environ | {"PYTHONHASHSEED": "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"}
    output = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, env=environment, text=True)
    assert output.split() == [short_run(3).digest, short_run(1, "gateway").digest]


def test_two_seeds_differ() -> None:
    """Different seeds give different histories."""
    assert short_run(0).digest != short_run(3).digest


@pytest.mark.plain
def test_what_is_packed_and_when_changes_no_history(monkeypatch: pytest.MonkeyPatch) -> None:
    """With very small bounds, all sessions are packed, and packing waits for snapshots.

    The history stays exactly the same.
    """
    expected = run_seed(4, SHORT)
    waited = 0
    merge = Sessions._merge

    def counted(self: Sessions, count: int) -> None:
        nonlocal waited
        waited += 1
        merge(self, count)

    monkeypatch.setattr(Sessions, "_merge", counted)
    names = ("UNPACKED_KEPT", "PACK_MIN", "MERGE_MIN", "MERGE_PER_PACKED")
    with small_bounds({f"{sessions.__name__}.{name}": bound for name, bound in zip(names, (0, 1, 1, 0), strict=True)}):
        assert run_seed(4, SHORT).digest == expected.digest
    assert waited > 0


@pytest.mark.parametrize("workload", ["mix", "sticky"])
def test_promises_hold_with_all_bounds_small(workload: str) -> None:
    """The product hits its bounds constantly here, and must keep every guarantee.

    Afterwards the usual bounds are restored.
    """
    bounds = {name: values[-1] for name, values in (CONSTANTS | RAFT_BOUNDS).items()}
    places = [name.rpartition(".") for name in CONSTANTS]
    usual = [getattr(import_module(module), constant) for module, _, constant in places]
    options = SHORT._replace(workload=workload)
    result = run_plan(replace(plan_of(3, options), bounds=bounds), options)
    assert result.valid is True, result.line()
    assert usual == [getattr(import_module(module), constant) for module, _, constant in places]


@pytest.mark.plain
def test_a_leader_that_collects_ops_puts_several_nodes_into_one_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Under load, one entry may take a session from a node and also renew that node's lease."""
    apply, shared = StateMachine.apply, set[int]()

    def counted(self: StateMachine, index: int, term: int, payload: bytes) -> Step:
        applied = apply(self, index, term, payload)
        if len({node_id for node_id, _, _ in applied.groups}) > 1:
            shared.add(index)
        return applied

    monkeypatch.setattr(StateMachine, "apply", counted)
    plan = next(plan for seed in range(100) if (plan := draw(seed, time_limit_s=12)).gather_ms and plan.size > 1)
    assert run_plan(plan).valid is True
    assert len(shared) > 5
