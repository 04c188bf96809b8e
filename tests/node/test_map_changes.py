"""How a node puts a cluster map change into effect, and what it reports if that fails or the outcome is unknown."""

import asyncio
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from raftstore.core.membership import BUSY
from raftstore.errors import ChangeUnknown, Unavailable
from raftstore.members import ClusterMap, Member
from raftstore.node import cluster_changes
from raftstore.types import Reason

FIRST = ClusterMap(1, "c", 1, (Member("a", "a:1", store_id=1), Member("b", "b:1", store_id=2)), ())
WANTED = FIRST.with_member(Member("c", "c:1"))
LOST: list[str | None] = []  # the leader does not answer


class Asking:
    """A node that talks to a scripted leader. Each read of the clock takes a tenth of a second."""

    def __init__(self, *script: Sequence[str | None] | Callable[[], Sequence[str | None]]) -> None:
        self.script = list(script)
        self.machine = SimpleNamespace(cluster_map=FIRST)
        self.asked = self.now = 0
        core = SimpleNamespace(stopped=None, ask_step=lambda: None, why_refused=lambda: None)
        core.replica = SimpleNamespace(machine=self.machine)
        core.clock = SimpleNamespace(now_ns=self.now_ns)
        core.membership = SimpleNamespace(request=self.request)
        self.core: Any = core

    def now_ns(self) -> int:
        self.now += 100_000_000
        return self.now

    def request(self, wanted: ClusterMap, asked_by: str, answer: Callable[[str | None], object]) -> None:
        assert wanted == WANTED
        self.asked += 1
        step = self.script.pop(0) if len(self.script) > 1 else self.script[0]
        for said in step() if callable(step) else step:
            answer(said)

    def applies(self, cluster_map: ClusterMap) -> Callable[[], Sequence[str | None]]:
        """The leader answers, and then the node has applied this map."""

        def step() -> Sequence[str | None]:
            self.machine.cluster_map = cluster_map
            return [None]

        return step

    def change(self) -> ClusterMap:
        return asyncio.run(cluster_changes.change_map(self.core, WANTED, "somebody"))


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    """The clock of these tests does not depend on real time."""
    monkeypatch.setattr(cluster_changes, "POLL_S", 0)


def test_a_change_is_in_effect_when_the_node_has_applied_it() -> None:
    """Until then the leader may be busy, or be lost without answering."""
    asking = Asking([BUSY], LOST, [BUSY])
    asking.script.append(asking.applies(WANTED))
    assert asking.change() == WANTED and asking.asked == 4


def test_a_seat_that_the_leader_gives_immediately_hides_no_change() -> None:
    """The node may apply both maps between two polls."""
    seated = WANTED.with_member(Member("c", "c:1", store_id=3))
    asking = Asking([None])
    asking.script = [asking.applies(seated)]
    assert asking.change() == seated


def test_a_transient_refusal_is_retried() -> None:
    """A leader that has just been elected does not know yet who is up to date."""
    asking = Asking(["no majority"], ["no majority"])
    asking.script.append(asking.applies(WANTED))
    assert asking.change() == WANTED


def test_a_lasting_refusal_is_reported() -> None:
    with pytest.raises(Unavailable, match="CHANGE_REFUSED: no majority"):
        Asking(["no majority"]).change()


def test_the_loser_of_a_race_is_refused() -> None:
    """Another caller has created version 2, so this change can never take effect."""
    other = FIRST.without_member("b")
    asking = Asking([None])
    asking.script = [asking.applies(other)]
    with pytest.raises(Unavailable, match="a concurrent change took the cluster map to version 2"):
        asking.change()


@pytest.mark.parametrize("later", [["no majority"], [BUSY], LOST])
def test_a_change_that_may_have_been_proposed_is_never_reported_as_refused(later: Sequence[str | None]) -> None:
    """The first leader may have stored it before it was lost. A later leader may still commit it."""
    for first in (LOST, [None]):
        with pytest.raises(ChangeUnknown):
            Asking(first, later).change()


def test_a_change_that_another_one_has_overtaken_may_have_happened() -> None:
    """Version 3 says nothing about who made version 2."""
    asking = Asking(LOST)
    asking.script.append(asking.applies(WANTED.without_member("b")))
    with pytest.raises(ChangeUnknown):
        asking.change()


def test_without_a_leader_nothing_was_changed() -> None:
    with pytest.raises(Unavailable) as refused:
        Asking([BUSY]).change()
    assert refused.value.reason is Reason.NO_QUORUM


async def test_the_bootstrap_request_is_repeated_to_a_node_that_was_not_ready() -> None:
    """It ignores the request until it is connected to all others, and this node cannot know whether it is."""
    node = Asking(LOST)
    orders: list[str] = []

    def bootstrap(asked_by: str) -> None:
        orders.append(asked_by)
        if len(orders) == 3:
            node.machine.cluster_map = FIRST

    node.machine.cluster_map = None
    node.core.membership = SimpleNamespace(why_no_bootstrap=lambda: None, bootstrap=bootstrap)
    assert await cluster_changes.bootstrap(node.core, "somebody") == FIRST


def without_applied_map(problem: str, *, has_begun: bool, in_log: ClusterMap | None = None) -> Asking:
    node = Asking(LOST)
    node.machine.cluster_map = None
    node.core.journal = SimpleNamespace(map=in_log)
    node.core.raft = SimpleNamespace(is_bootstrapping=False)
    node.core.membership = SimpleNamespace(
        why_no_bootstrap=lambda: problem, why_never_bootstrap=lambda: problem, has_begun=lambda: has_begun
    )
    return node


async def test_a_cluster_is_bootstrapped_only_once() -> None:
    """A second request succeeds and does nothing, even at a node that has had no majority since it started."""
    assert await cluster_changes.bootstrap(Asking(LOST).core, "somebody") == FIRST
    node = without_applied_map("it already belongs to a cluster", has_begun=True, in_log=FIRST)
    assert await cluster_changes.bootstrap(node.core, "somebody") == FIRST


async def test_a_node_that_is_about_to_learn_of_the_cluster_waits_for_it() -> None:
    """The bootstrap may have started a moment ago."""
    node = without_applied_map("a already belongs to a cluster", has_begun=True)
    asyncio.get_running_loop().call_soon(setattr, node.machine, "cluster_map", FIRST)
    assert await cluster_changes.bootstrap(node.core, "somebody") == FIRST


@pytest.mark.parametrize(("problem", "has_begun"), [("a already belongs to a cluster", True), ("4 votes", False)])
async def test_a_node_outside_any_cluster_says_why_it_cannot_bootstrap(problem: str, has_begun: bool) -> None:
    with pytest.raises(Unavailable, match=problem):
        await cluster_changes.bootstrap(without_applied_map(problem, has_begun=has_begun).core, "somebody")
