"""Tests that fault plans are carried out and recorded in the history, and that all faults are healed."""

import asyncio
import random
from collections.abc import Sequence
from typing import Any
from unittest.mock import MagicMock

import pytest

from jepsen_like.nemeses import schedule
from jepsen_like.nemeses.fault import Detail, Done, NotNow
from jepsen_like.nemeses.machines import Kill, Pause
from jepsen_like.nemeses.network import Packet
from jepsen_like.nemeses.schedule import Nemeses, Planned
from jepsen_like.runner import Plan, Run


class Fake:
    """A nemesis that records its calls. It raises `problem` when it starts or heals."""

    def __init__(self, name: str, problem: Exception | None = None) -> None:
        self.name = name
        self.problem = problem
        self.calls: list[str] = []

    def why_not(self, cluster: Any) -> str:
        return ""

    def plan(self, rng: random.Random, nodes: Sequence[str]) -> Detail:
        return {}

    async def start(self, cluster: Any, detail: Detail) -> Done:
        self.calls.append("start")
        if isinstance(self.problem, NotNow):
            raise self.problem
        return Done(["n1"], {"form": "x"}, "drain" if self.name == "leader" else "")

    async def stop(self, cluster: Any, detail: Detail) -> None:
        self.calls.append("stop")

    async def heal(self, cluster: Any) -> None:
        self.calls.append("heal")
        if self.problem is not None and not isinstance(self.problem, NotNow):
            raise self.problem


class Nothing:
    """A cluster on which faults have no effect."""

    def __init__(self) -> None:
        self.changing = {"n1"}
        self.lost_disks: set[str] = set()

    def revive(self) -> None: ...


def carried_out(monkeypatch: pytest.MonkeyPatch, fakes: Sequence[Fake], *, heals: bool = False) -> list[Any]:
    monkeypatch.setattr(schedule, "NEMESES", {fake.name: fake for fake in fakes})
    records: list[Any] = []
    lanes = [[Planned(0.0, 0.01, fake.name, {})] for fake in fakes]

    async def main() -> None:
        found = Nemeses(Nothing(), lanes, lambda: 1.0, lambda f, value: records.append((f, value)))  # type: ignore[arg-type]
        await (found.heal() if heals else found.run())
        assert found.current == {}

    asyncio.run(main())
    return records


def test_a_fault_is_recorded_when_ordered_and_when_in_effect(monkeypatch: pytest.MonkeyPatch) -> None:
    """The start and the stop are each recorded twice, with the nodes that the fault actually hit."""
    records = carried_out(monkeypatch, [Fake("kill")])
    assert [(f, value["effective"], value["nodes"]) for f, value in records] == [
        ("fault", False, []),
        ("fault", True, ["n1"]),
        ("heal", False, ["n1"]),
        ("heal", True, ["n1"]),
    ]


def test_a_nemesis_may_name_another_kind(monkeypatch: pytest.MonkeyPatch) -> None:
    """Checkers look for faults of the kind "drain", whichever nemesis inflicts them."""
    records = carried_out(monkeypatch, [Fake("leader")])
    assert [value["kind"] for _, value in records] == ["leader", "drain", "drain", "drain"]


def test_an_impossible_fault_is_skipped_and_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is neither stopped nor counted as done, and the history says why."""
    fake = Fake("wipe", NotNow("too much is lost already"))
    records = carried_out(monkeypatch, [fake])
    assert [f for f, _ in records] == ["fault", "skipped"]
    assert records[1][1]["detail"] == {"why": "too much is lost already"}
    assert fake.calls == ["start"]


@pytest.mark.parametrize(
    ("name", "detail", "why"),
    [
        (Kill.name, {"form": "one", "targets": ["n1"]}, "its nodes were down"),
        (Pause.name, {"form": "one", "targets": ["n1"]}, "its nodes were down"),
        (Packet.name, {"delay_ms": 0, "jitter_ms": 0, "loss": 0.2}, "on loopback packets can only be delayed"),
    ],
)
async def test_a_run_names_each_fault_that_never_happened(name: str, detail: Detail, why: str) -> None:
    """One hit nothing, one was not planned, and one is impossible on this machine."""
    cluster = MagicMock(**{"is_running.return_value": False, "hosts.kind": "loopback"})
    records: list[str] = []
    run = Run(Plan(nemeses=[name, "partition", "power"]), print, impossible={"power": "it needs root rights"})
    run.nemeses = Nemeses(cluster, [[Planned(0.0, 0.01, name, detail)]], lambda: 1.0, lambda f, _: records.append(f))
    await run.nemeses.run()
    assert (records, run.nemeses.done) == (["fault", "skipped"], {})
    remark = run._own_verdict().remark
    assert f"`{name}` never happened: {why}" in remark
    assert "`partition` never happened: the run was too short" in remark
    assert "`power` never happened: it needs root rights" in remark


def test_a_fault_that_cannot_be_undone_yet_is_undone_later(monkeypatch: pytest.MonkeyPatch) -> None:
    """Another fault may prevent it, for example while no node has a majority."""

    class Stubborn(Fake):
        async def stop(self, cluster: Any, detail: Detail) -> None:
            await super().stop(cluster, detail)
            if len(self.calls) < 4:
                raise NotNow("nobody leads")

    monkeypatch.setattr(schedule, "UNDO_AGAIN_S", 0.0)
    records = carried_out(monkeypatch, [fake := Stubborn("member")])
    assert fake.calls == ["start", "stop", "stop", "stop"]
    assert [f for f, _ in records] == ["fault", "fault", "heal", "heal"]


def test_every_family_is_healed_even_if_one_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error names the family that could not be healed."""
    fakes = [Fake("kill", OSError("no such process")), Fake("pause")]
    with pytest.raises(RuntimeError, match="kill: OSError"):
        carried_out(monkeypatch, fakes, heals=True)
    assert [fake.calls for fake in fakes] == [["heal"], ["heal"]]
