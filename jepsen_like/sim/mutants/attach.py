"""Defects in `attach`. Each removes one of the rules that `checkers/attach_rules.py` checks."""

from typing import Any

from jepsen_like.sim.patching import Defect, Mutant, attribute, edit, several
from raftstore.errors import OutcomeUnknown, Unavailable
from raftstore.node import node
from raftstore.node.calls import attach
from raftstore.node.calls.attach import Attachment
from raftstore.node.requests.session_locks import SessionLocks
from raftstore.node.runtime import Runtime
from raftstore.ownership import transitions
from raftstore.types import Reason

OF_A_RACE = {Reason.OWNERSHIP_CONFLICT, Reason.VERSION_MISMATCH, Reason.SESSION_FROZEN}


def _ignored(*names: str) -> Mutant:
    """These arguments never reach the call."""
    return attribute(
        node, "AttachOptions", lambda options: lambda *fields: options(*fields)._replace(**dict.fromkeys(names))
    )


def _forgets_the_life(original: Any) -> Any:
    """A call forgets that it has seen the session alive."""

    def check_life(self: Any, record: Any) -> None:
        self._life = None
        original(self, record)

    return check_life


def _any_policy(original: Any) -> Any:
    return lambda self, record: original(self, record._replace(policy="deny"))


def _never_fresh(original: Any) -> Any:
    """A nonce that was consumed during the call counts as a replay."""

    def check_nonce(self: Any, record: Any) -> None:
        self._was_fresh = False
        original(self, record)

    return check_nonce


def _loser_in_doubt(original: Any) -> Any:
    def error_for(self: Any, problem: Any) -> Any:
        self.has_begun |= problem.reason is Reason.OWNERSHIP_CONFLICT
        return original(self, problem)

    return error_for


def _always_the_deadline(original: Any) -> Any:
    """Every failure without the cluster's decision is blamed on the deadline."""

    async def run(self: Any, driver: Any) -> Any:
        try:
            return await original(self, driver)
        except OutcomeUnknown, Unavailable:
            raise OutcomeUnknown(self.runtime.op_id(0), Reason.DEADLINE_PASSED, self.session_id) from None

    return run


def _skips_replays(original: Any) -> Any:
    return lambda self, reason: None if reason is Reason.REPLAY_DETECTED else original(self, reason)


ATTACH_MUTANTS: dict[str, Defect] = {
    "attach-always-creates": Defect(
        "`create=False` creates and revives sessions.",
        "attach_rules",
        _ignored("create"),
    ),
    "attach-undoes-the-end": Defect(
        "A call revives a session that ended while the call was waiting.",
        "attach_rules",
        attribute(Attachment, "_check_life", _forgets_the_life),
    ),
    "attach-outruns-the-policy": Defect(
        "A call takes over a session with the policy `terminate` before the sweep has terminated it.",
        "attach_rules",
        several(
            attribute(Attachment, "why_too_early", _any_policy),
            attribute(transitions, "ended_with_owner", lambda _: lambda machine, record, now_ms: False),
        ),
    ),
    "expected-epoch-ignored": Defect(
        "`expected_epoch` is not checked.",
        "attach_rules",
        _ignored("expected_epoch"),
    ),
    "attach-creates-with-defaults": Defect(
        "A new session does not get the call's `ttl_ms` and `policy`.",
        "attach_rules",
        _ignored("ttl_ms", "policy"),
    ),
    "newest-request-gives-up": Defect(
        "A call with the highest nonce gives up because another call was faster.",
        "attach_rules",
        attribute(attach, "TRANSIENT", lambda passing: passing - OF_A_RACE),
    ),
    "loser-called-a-replay": Defect(
        "A call whose nonce was fresh on its first read gets `REPLAY_DETECTED`.",
        "attach_rules",
        attribute(Attachment, "_check_nonce", _never_fresh),
    ),
    "loser-left-in-doubt": Defect(
        "The loser of a race gets `OutcomeUnknown`, although it had no effect.",
        "attach_rules",
        attribute(Attachment, "error_for", _loser_in_doubt),
    ),
    "repetition-called-a-replay": Defect(
        "The owner refuses the last nonce, although the binding is the same.",
        "attach_rules",
        attribute(Attachment, "_is_repeated", lambda _: lambda self, record: False),
    ),
    "older-request-goes-first": Defect(
        "A waiting call does not yield to one with a higher nonce.",
        "attach_rules",
        attribute(SessionLocks, "is_overtaken", lambda _: lambda self, session_id, nonce: False),
    ),
    "used-nonce-goes-on": Defect(
        "A call continues after its nonce has been consumed.",
        "attach_rules",
        edit(Attachment.check, "if record is not None:", "if record is not None and not self._was_fresh:"),
    ),
    "deadline-always-blamed": Defect(
        "A call reports `DEADLINE_PASSED` before its deadline.",
        "attach_rules",
        attribute(Attachment, "run", _always_the_deadline),
    ),
    "replay-leaves-no-trace": Defect(
        "A replay is neither audited nor counted.",
        "attach_rules",
        attribute(Runtime, "count_refusal", _skips_replays),
    ),
}
