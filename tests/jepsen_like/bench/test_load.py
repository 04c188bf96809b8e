"""Tests of the benchmark's callers, which run against a dictionary instead of a real cluster."""

import asyncio
import itertools
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

import pytest

from jepsen_like.bench.load import FAILURES_MAX, MIXED, RACERS, BenchLoad, TooManyFailures
from jepsen_like.bench.targets.base import STATE_BYTES, Refused, state_of
from jepsen_like.bench.targets.etcd_wire import Wire
from jepsen_like.bench.targets.raftstore_http import Http
from jepsen_like.bench.targets.redis_wire import Redis
from jepsen_like.bench.targets.stock import Stock

SECONDS = 0.02
READING_NS = 20_000


class Dictionary:
    """An in-memory store that counts its requests. Every `fails_every`th change fails."""

    def __init__(self, fails_every: int = 0) -> None:
        self.versions: dict[str, int] = {}
        self.asked: dict[str, int] = {"change": 0, "read": 0, "read-local": 0}
        self._fails_every = fails_every

    async def open(self) -> None: ...

    async def close(self) -> None: ...

    async def create(self, session_id: str) -> int:
        self.versions[session_id] = 1
        return 1

    async def change(self, session_id: str, version: int) -> int:
        await asyncio.sleep(0)
        self.asked["change"] += 1
        if self._fails_every and self.asked["change"] % self._fails_every == 0:
            raise ConnectionResetError("lost")
        if self.versions[session_id] != version:
            raise Refused(session_id)
        self.versions[session_id] += 1
        return version + 1

    async def read(self, session_id: str) -> int:
        await asyncio.sleep(0)
        self.asked["read"] += 1
        return self.versions[session_id]

    async def read_local(self, session_id: str) -> int:
        self.asked["read-local"] += 1
        await asyncio.sleep(0)
        return self.versions[session_id]

    def owns(self, session_id: str, version: int) -> bool:
        return self.versions[session_id] == version

    async def leader(self) -> str | None:
        return None

    def counters(self) -> Mapping[str, int]:
        return {}


@pytest.fixture(autouse=True)
def counted_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Advance time only when the load reads its clock, so that a busy machine runs as many ops as an idle one."""
    readings = itertools.count(step=READING_NS)
    monkeypatch.setattr("jepsen_like.bench.load.time", SimpleNamespace(perf_counter_ns=lambda: next(readings)))
    monkeypatch.setattr("jepsen_like.bench.load.FAILURE_PAUSE_S", 0)


def run(target: Dictionary, kind: str, callers: int) -> dict[str, Any]:
    async def work() -> dict[str, Any]:
        load = BenchLoad(target)
        await load.prepare(callers)
        return await load.run(kind, callers, SECONDS)

    return asyncio.run(work())


async def test_callers_go_through_all_sessions_of_a_working_set_evenly() -> None:
    """No two callers share a session, so nothing is refused."""
    target = Dictionary()
    load = BenchLoad(target)
    await load.prepare(100)
    report = await load.run("transition-many", 4, SECONDS)
    assert (len(target.versions), report["refused"]) == (100, 0)
    assert 1 < min(target.versions.values()) >= max(target.versions.values()) - 2


def test_each_caller_moves_a_session_of_its_own() -> None:
    """There is one session per caller, and every success counts as one version and one latency."""
    target = Dictionary()
    report = run(target, "transition", 5)
    assert len(target.versions) == 5
    assert {len(session_id) for session_id in target.versions} == {32}
    assert sum(target.versions.values()) - 5 == report["ops"] == sum(report["latency"]["counts"].values()) > 0
    assert (report["refused"], report["failures"]) == (0, {})


def test_racers_share_a_session_and_the_losers_are_refused() -> None:
    """Only successful changes are counted, and each adds one version to the shared session."""
    target = Dictionary()
    report = run(target, "race", RACERS)
    moved = [version for version in target.versions.values() if version > 1]
    assert moved == [report["ops"] + 1]
    assert report["refused"] > 0


def test_a_mix_is_a_mix() -> None:
    """Half of the operations are changes. The rest are reads of both kinds, in the stated shares."""
    target = Dictionary()
    report = run(target, "mixed", 1)
    assert sum(target.asked.values()) == report["ops"]
    assert abs(target.asked["change"] * 2 - report["ops"]) <= len(MIXED)
    assert abs(target.asked["read-local"] * 10 - report["ops"]) <= 10 * len(MIXED)


def test_failures_are_counted_by_name_and_the_callers_continue() -> None:
    """A lost answer is neither a success nor a refusal."""
    target = Dictionary(fails_every=50)
    report = run(target, "transition", 2)
    lost = target.asked["change"] // 50
    assert lost > 2  # So a caller has continued after its failure.
    assert report["failures"] == {"ConnectionResetError": lost}
    assert (report["ops"], report["refused"]) == (target.asked["change"] - lost, 0)


async def test_too_many_failures_end_the_measurement(monkeypatch: pytest.MonkeyPatch) -> None:
    """The figures would be meaningless. No caller retries here, however slow the machine is."""
    monkeypatch.setattr("jepsen_like.bench.load.FAILURE_PAUSE_S", 60.0)
    target = Dictionary(fails_every=1)
    load = BenchLoad(target)
    await load.prepare(FAILURES_MAX + 1)
    with pytest.raises(TooManyFailures, match="lost"):
        await load.run("transition", FAILURES_MAX + 1, 60)
    assert target.asked["change"] == FAILURES_MAX + 1


def test_owns_is_called_without_any_waiting() -> None:
    """Many calls are made between two reads of the clock."""
    assert run(Dictionary(), "owns", 1)["ops"] >= 1_000


@pytest.mark.parametrize("target", [Wire, Http, Redis, Stock])
async def test_a_network_peer_has_no_owns(target: type) -> None:
    """`owns` is answered from memory, so a peer across the network cannot offer it, and the load reports that."""
    peer: Any = object.__new__(target)
    with pytest.raises(ValueError, match=r"no owns\(\)"):
        await BenchLoad(peer).run("owns", 1, 0.1)


def test_a_state_has_the_stated_size() -> None:
    """The state also changes from one version to the next."""
    assert len(state_of(1)) == len(state_of(10**9)) == STATE_BYTES
    assert state_of(1) != state_of(2)
