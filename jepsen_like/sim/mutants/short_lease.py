"""Defects in the short lease, most of them in a rule of Pulses.tla. Each has a schedule of the same name."""

from typing import Any

from jepsen_like.sim.patching import Defect, attribute, replaced
from raftstore.core import short_lease
from raftstore.core.replica import Replica
from raftstore.core.short_lease import EarlyEnds, LeaseHeartbeats, Voter
from raftstore.ownership import machine, nodes
from raftstore.protocol import ops

LONG_AGO_NS = -(1 << 62)


def _without_drift(_original: Any) -> Any:
    return lambda params: int(params["short_lease_ms"]) * 1_000_000


def _by_own_promise(original: Any) -> Any:
    def until_ns(self: Any) -> int:
        own = self._answered.get(self._core.node_id)
        own_ns = 0 if own is None else own.number + short_lease.holder_ns(self._core.replica.machine.params)
        return max(int(original(self)), own_ns)

    return until_ns


def _from_the_answer(original: Any) -> Any:
    def take_answer(self: Any, voter: str, store_id: int, answer: Any) -> None:
        original(self, voter, store_id, {**answer, "sent_ns": self._core.clock.now_ns()})

    return take_answer


def _whoever_speaks(_original: Any) -> Any:
    def said_by_majority(said: Any, seats: Any) -> int | None:
        numbers = sorted((one.number for one in said.values()), reverse=True)
        return numbers[len(seats) // 2] if len(numbers) > len(seats) // 2 else None

    return said_by_majority


def _promises_again(original: Any) -> Any:
    def answer(self: Any, leaseholder: str, heartbeat: Any) -> None:
        self._withdrawn.pop(leaseholder, None)
        original(self, leaseholder, heartbeat)

    return answer


def _also_itself(original: Any) -> Any:
    def leaseholders(self: Any) -> list[Any]:
        own = self._core.replica.machine.nodes.get(self._core.node_id)
        return [*original(self), *([own] if own is not None and own.lease_index else [])]

    return leaseholders


def _owes_nothing_at_start(original: Any) -> Any:
    def promise_ends_ns(self: Any, record: Any, now_ns: int) -> int:
        if self._refused_at_start and record.node_id not in self._seen:
            self._seen[record.node_id] = record.lease_index
            self._promised_ns.setdefault(record.node_id, LONG_AGO_NS)
        return int(original(self, record, now_ns))

    return promise_ends_ns


def _refuses_nothing_at_start(original: Any) -> Any:
    def init(self: Any, core: Any) -> None:
        original(self, core)
        self._refused_at_start = 0

    return init


def _ends_any_lease(step: Any, actor: Any, op: Any) -> Any:
    *head, node_id, _ = op
    return nodes.end_lease(step, actor, [*head, node_id, step.nodes[node_id].lease_index])


def _forgets_early_end(original: Any) -> Any:
    def take_anchor(self: Any, applied: Any) -> None:
        self.early_ends -= self.node_id in applied.ended_early
        original(self, applied)

    return take_anchor


def _waits_for_the_disk(original: Any) -> Any:
    def answer(self: Any, leaseholder: str, heartbeat: Any) -> None:
        journal = self._core.journal
        if journal.durable_index == journal.last_index:
            original(self, leaseholder, heartbeat)

    return answer


SHORT_LEASE_MUTANTS: dict[str, Defect] = {
    "own-promise-is-enough": Defect(
        "A leaseholder needs no majority for its short lease.",
        "dual_owner",
        attribute(LeaseHeartbeats, "until_ns", _by_own_promise),
    ),
    "short-lease-from-the-answer": Defect(
        "The short lease is measured from the arrival of the promise.",
        "dual_owner",
        attribute(LeaseHeartbeats, "take_answer", _from_the_answer),
    ),
    "short-lease-not-shortened": Defect(
        "The leaseholder does not subtract the clock drift from its short lease.",
        "dual_owner",
        attribute(short_lease, "holder_ns", _without_drift),
    ),
    "promise-not-lengthened": Defect(
        "A voter does not add the clock drift to its promise.",
        "dual_owner",
        attribute(short_lease, "voter_ns", _without_drift),
    ),
    "promise-without-a-seat": Defect(
        "The promise of a node without a seat is counted.",
        "dual_owner",
        attribute(short_lease, "_majority_value", _whoever_speaks),
    ),
    "withdrawal-during-a-promise": Defect(
        "A voter withdraws halfway through its promise.",
        "dual_owner",
        attribute(short_lease, "voter_ns", lambda original: lambda params: original(params) // 2),
    ),
    "promise-after-a-withdrawal": Defect(
        "A voter makes a promise for a lease from which it has withdrawn.",
        "dual_owner",
        attribute(Voter, "answer", _promises_again),
    ),
    "one-withdrawal-is-enough": Defect(
        "The leader ends a lease from which only a minority has withdrawn.",
        "dual_owner",
        attribute(EarlyEnds, "_is_withdrawn", lambda _: lambda self, said, lease: True),
    ),
    "withdrawal-from-own-lease": Defect(
        "A node withdraws from its own lease but still counts its own seat.",
        "dual_owner",
        attribute(Voter, "_holders", _also_itself),
    ),
    "restart-forgets-promises": Defect(
        "A voter that has just started withdraws immediately.",
        "dual_owner",
        attribute(Voter, "_promise_ends_ns", _owes_nothing_at_start),
    ),
    "restart-forgets-withdrawals": Defect(
        "A voter that has just started makes promises for the leases in its log.",
        "dual_owner",
        attribute(Voter, "__init__", _refuses_nothing_at_start),
    ),
    "withdrawal-before-the-disk": Defect(
        "A voter withdraws from a lease that is not on its disk yet.",
        "dual_owner",
        attribute(Voter, "_has_stored", lambda _: lambda self, lease: True),
    ),
    "renewed-lease-ended-early": Defect(
        "The state machine ends a lease early, although the voters withdrew from an older one.",
        "dual_owner",
        lambda: replaced(machine.HANDLERS, ops.end_lease.number, _ends_any_lease),
    ),
    "early-end-after-a-new-map": Defect(
        "A lease is ended early while its leaseholder may still be using the previous cluster map.",
        "dual_owner",
        attribute(nodes, "keep_leases_firm", lambda _: lambda step, before, after: None),
    ),
    "early-end-after-a-full-restart": Defect(
        "A lease that a full restart has restarted ends early, so its node is too late to save its kept values.",
        "stops",
        attribute(nodes, "keep_restarted_leases_firm", lambda _: lambda step: None),
    ),
    "early-end-forgotten": Defect(
        "A gate keeps using a logged lease that was ended early.",
        "two_gateways",
        attribute(Replica, "_take_anchor", _forgets_early_end),
    ),
    "early-end-hidden-by-a-snapshot": Defect(
        "A gate keeps using a logged lease, although a snapshot may hide its early end.",
        "two_gateways",
        attribute(Replica, "_doubt_lease", lambda _: lambda self: None),
    ),
    "promise-waits-for-the-disk": Defect(
        "A voter makes promises only while its whole log is on disk.",
        "needless_end",
        attribute(Voter, "answer", _waits_for_the_disk),
    ),
}
