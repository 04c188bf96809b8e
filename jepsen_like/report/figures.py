"""Says in words what each checker has looked at. results.json keeps the figures under their short names."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

# Each figure takes the place of {}. One that is not listed here is told by its name.
WORDS = {
    "sessions": "Sessions: {}",
    "keys": "Sessions: {}",
    "nodes": "Nodes with an audit trail: {}",
    "ops": "Ops: {}",
    "ok": "Ops that succeeded: {}",
    "fail": "Ops that were refused: {}",
    "info": "Ops of unknown outcome: {}",
    "unknown_happened": "Ops of unknown outcome that happened after all: {}",
    "told_later": "Outcomes that a node told later: {}",
    "transitions": "Transitions in the audit trail: {}",
    "strays": "Transitions for which no recorded op has asked: {}",
    "sights": "Times that a node was seen to act for a session: {}",
    "intervals": "Of these, with an exact beginning and end: {}",
    "events": "Audit events: {}",
    "gaps": "Gaps in the audit trails: {}",
    "jumps": "Jumps of cluster time: {}",
    "ttls": "Times to live that were checked: {}",
    "turns": "Steps of the search for an order: {}",
    "unknown": "Sessions for which the search gave up: {}",
    "leaders_seen": "Times that a node said that it leads: {}",
    "terms": "Terms with a leader: {}",
    "highest_term": "Highest term: {}",
    "answers_without_quorum": "Refusals by a node without a majority: {}",
    "deaf": "Ops asked of a node that heard no other node: {}",
    "refusal_p50_ms": "Median time to refuse: {} ms",
    "refusal_p99_ms": "p99 of the time to refuse: {} ms",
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
    "left_out": "Faults that were left out: {}",
    "rebuilt": "Nodes that got an empty disk: {}",
    "run_s": "The simulation took {} s",
    "check_s": "Its checks took {} s",
    "digest": "Digest of the history: {}",
}


def sentences(checker: str, figures: Mapping[str, Any]) -> list[str]:
    """Return a sentence for each figure of a checker. What has never happened gets none."""
    words = WORDS_OF_THE_RUN if checker == "run" else WORDS
    found = []
    for name, value in figures.items():
        has_own_table = name == "faults" and isinstance(value, list)
        if value and not has_own_table and name != "seconds":  # How long a checker ran says nothing about the run.
            before, _, after = words.get(name, f"{name.replace('_', ' ').capitalize()}: {{}}").partition("{}")
            found.append(f"{before}{_said(value)}{after}")
    return found


def _said(value: Any) -> str:
    if isinstance(value, Mapping):
        return ", ".join(f"{name} ({_said(one)})" for name, one in value.items())
    if isinstance(value, list):
        return ", ".join(map(_said, value))
    return f"{value:,}" if isinstance(value, int | float) else str(value)


__all__ = ["sentences"]
