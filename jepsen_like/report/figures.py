"""The display text for what results.json stores under fixed keys: the checkers' statistics and kinds of error."""

from collections.abc import Mapping
from typing import Any

from jepsen_like.checkers import (
    acknowledged,
    attach_rules,
    audit_chain,
    cluster_time,
    dual_owner,
    eras,
    handles,
    host_rules,
    quorumless,
    shared_table,
    versions,
)

# Each value replaces {}. A key that is not listed here is shown by its name.
WORDS = {
    "compared": "Comparisons: {}",
    "sessions": "Sessions: {}",
    "keys": "Sessions: {}",
    "nodes": "Nodes with an audit trail: {}",
    "ops": "Ops: {}",
    "ok": "Ops that succeeded: {}",
    "fail": "Ops that were refused: {}",
    "info": "Ops of unknown outcome: {}",
    "unknown_happened": "Ops of unknown outcome that happened after all: {}",
    "told_later": "Outcomes that a node reported later: {}",
    "transitions": "Transitions in the audit trail: {}",
    "strays": "Transitions that no recorded op requested: {}",
    "sights": "Observations of a node acting for a session: {}",
    "intervals": "Of these, with an exact start and end: {}",
    "events": "Audit events: {}",
    "gaps": "Gaps in the audit trails: {}",
    "jumps": "Jumps of cluster time: {}",
    "ttls": "TTLs checked: {}",
    "turns": "Steps of the linearizability search: {}",
    "unknown": "Sessions for which the search gave up: {}",
    "leaders_seen": "Observations of a node as leader: {}",
    "terms": "Terms with a leader: {}",
    "highest_term": "Highest term: {}",
    "answers_without_quorum": "Refusals by a node without a majority: {}",
    "deaf": "Ops sent to an isolated node: {}",
    "refusal_p50_ms": "Median time to refuse: {} ms",
    "refusal_p99_ms": "p99 time to refuse: {} ms",
    "refusal_max_ms": "Slowest refusal: {} ms",
    "longest_gap_ms": "Longest time without a success: {} ms",
    "recovery_max_ms": "Longest wait for a success after a fault was healed: {} ms",
    "versions": "Highest version of the shared table: {}",
    "losses": "Log entries that found the owner of a terminate session lost: {}",
    "final_losses": "Sessions that ended with their owner: {}",
    "handles": "Handles: {}",
    "eras": "Clusters, counting each restored one: {}",
}
WORDS_OF_THE_RUN = {
    "size": "Nodes: {}",
    "events": "Events: {}",
    "ops": "Ops: {}",
    "faults": "Faults: {}",
    "fault_kinds": "Kinds of fault that the seed allows: {}",
    "left_out": "Skipped faults: {}",
    "rebuilt": "Nodes that got an empty disk: {}",
    "run_s": "The simulation took {} s",
    "check_s": "Its checks took {} s",
    "digest": "Digest of the history: {}",
}
# How long a checker ran says nothing about the run, and its verdict names the kinds without a comparison.
NOT_SHOWN = ("seconds", "compared_by_kind")
ERROR_TITLES = {
    acknowledged.MISSING: "an acknowledged op is missing from the audit trail, or differs from its response",
    acknowledged.REFUSED: "a refused op took effect",
    attach_rules.UNDID_AN_END: "attach created, revived or took over a session against its rules",
    attach_rules.IGNORED_ARGUMENTS: "attach ignored its arguments",
    attach_rules.WRONG_ANSWER: "attach misreported its outcome",
    audit_chain.DIFFER: "the nodes have different audit trails",
    cluster_time.WENT_BACK: "cluster time went backward",
    cluster_time.TOO_FAST: "cluster time advanced too fast",
    dual_owner.WENT_ON: "a node kept acting after the next owner took over",
    eras.NOT_ABOVE: "a restored cluster issued an epoch or version that is not above all earlier ones",
    eras.NOT_SAVED: "a backup lacks a change that was acknowledged before it started",
    handles.LOST_WITHOUT_CAUSE: "a worker was declared lost before its deadline",
    host_rules.OTHER_LIFE: "a reconnect resumed a different life than the verified one",
    quorumless.IN_DOUBT: "an isolated node accepted an op and left its outcome unknown",
    shared_table.FORKED: "two table changes based on the same version both succeeded",
    shared_table.WENT_BACK: "an op saw an older table than an earlier op did",
    shared_table.UNEXPLAINED: "no sequence of changes explains a table read",
    versions.LOST: "a node lost an acknowledged change",
    versions.BROKEN_LINE: "the transitions of a session are not consecutive",
    versions.WRONG_STEP: "an op returned the wrong version",
}


def error_title(what: str) -> str:
    """Return the title for a kind of error. A kind without an entry in `ERROR_TITLES` is its own title."""
    return ERROR_TITLES.get(what, what)


def sentences(checker: str, figures: Mapping[str, Any]) -> list[str]:
    """Return a sentence for each of a checker's statistics. Zero values are omitted."""
    words = WORDS_OF_THE_RUN if checker == "run" else WORDS
    found = []
    for name, value in figures.items():
        has_own_table = name in ("faults", "rules") and isinstance(value, list)
        if value and not has_own_table and name not in NOT_SHOWN:
            before, _, after = words.get(name, f"{name.replace('_', ' ').capitalize()}: {{}}").partition("{}")
            found.append(f"{before}{_said(value)}{after}")
    return found


def _said(value: Any) -> str:
    if isinstance(value, Mapping):
        return ", ".join(f"{name} ({_said(one)})" for name, one in value.items())
    if isinstance(value, list):
        return ", ".join(map(_said, value))
    return f"{value:,}" if isinstance(value, int | float) else str(value)


__all__ = ["error_title", "sentences"]
