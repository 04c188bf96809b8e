"""Defects in `attach`. Each takes one of the rules away that `checkers/attach_rules.py` knows."""

from __future__ import annotations

from typing import Any

from jepsen_like.sim.defects import Mutant, attribute
from raftstore.errors import OutcomeUnknown
from raftstore.store.node import attach, node
from raftstore.store.node.attach import Attachment
from raftstore.store.node.runtime import Runtime
from raftstore.store.node.session_turns import SessionTurns
from raftstore.types import Reason

OF_A_RACE = {Reason.OWNERSHIP_CONFLICT, Reason.VERSION_MISMATCH, Reason.SESSION_FROZEN}


def _ignored(*names: str) -> Mutant:
    """These arguments never reach the call."""
    return attribute(node, "Terms", lambda terms: lambda *fields: terms(*fields)._replace(**dict.fromkeys(names)))


def _forgets_the_life(original: Any) -> Any:
    """A call does not remember that it has seen the session alive."""

    def check_life(self: Any, record: Any) -> None:
        self._life = None
        original(self, record)

    return check_life


def _any_policy(original: Any) -> Any:
    return lambda self, session: original(self, session._replace(policy="deny"))


def _never_fresh(original: Any) -> Any:
    """A nonce that was used up during the call counts as a replay."""

    def check_nonce(self: Any, record: Any) -> None:
        self._was_fresh = False
        original(self, record)

    return check_nonce


def _loser_in_doubt(original: Any) -> Any:
    async def may_refuse(self: Any, refusal: Any) -> bool:
        return refusal.reason is not Reason.OWNERSHIP_CONFLICT and await original(self, refusal)

    return may_refuse


def _always_the_deadline(original: Any) -> Any:
    """Each unknown outcome is blamed on the deadline."""

    async def run(self: Any, timeout_ms: int) -> Any:
        try:
            return await original(self, timeout_ms)
        except OutcomeUnknown as unknown:
            raise OutcomeUnknown(unknown.op_id, Reason.DEADLINE_PASSED, unknown.session_id) from None

    return run


def _skips_replays(original: Any) -> Any:
    return lambda self, reason: None if reason is Reason.REPLAY_DETECTED else original(self, reason)


ATTACH_MUTANTS: dict[str, Mutant] = {
    "attach-always-creates": _ignored("create"),
    "attach-undoes-the-end": attribute(Attachment, "_check_life", _forgets_the_life),
    "attach-outruns-the-policy": attribute(Attachment, "_take", _any_policy),
    "expected-epoch-ignored": _ignored("expected_epoch"),
    "attach-creates-with-defaults": _ignored("ttl_ms", "policy"),
    "newest-request-gives-up": attribute(attach, "PASSING", lambda passing: passing - OF_A_RACE),
    "loser-called-a-replay": attribute(Attachment, "_check_nonce", _never_fresh),
    "loser-left-in-doubt": attribute(Attachment, "_may_refuse", _loser_in_doubt),
    "repetition-called-a-replay": attribute(Attachment, "_is_repeated", lambda _: lambda self, record: False),
    "older-request-goes-first": attribute(
        SessionTurns, "is_overtaken", lambda _: lambda self, session_id, nonce: False
    ),
    "used-nonce-goes-on": attribute(Attachment, "_check", lambda _: lambda self, record: self._check_life(record)),
    "deadline-always-blamed": attribute(Attachment, "run", _always_the_deadline),
    "replay-leaves-no-trace": attribute(Runtime, "count_refusal", _skips_replays),
}
