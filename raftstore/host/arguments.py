"""Validation of what a program passes to its host. It needs no node, so workers use it too."""

import hashlib
import logging
from typing import NamedTuple

from raftstore.errors import InvalidArgument
from raftstore.protocol import ops
from raftstore.protocol.ending import CREATED_AT_MS_OF_A_SESSION
from raftstore.protocol.plain import all_plain, plain
from raftstore.types import Session, seen_proofs

TOKEN_BYTES_MAX = 1_024  # A longer token is refused. Pass its hash instead.
ANSWER_GRACE_MS = 500  # How long a call waits beyond its timeout for the node's own, more precise answer.
TTL_MS = ops.Number("ttl_ms", 1, optional=True)
KEEP_ALIVE = ops.Flag("keep_alive", optional=True)
RELEASE_TIMEOUT_MS = ops.Number("release_timeout_ms", 1, optional=True)
RELEASE_VETO = ops.Flag("release_veto", optional=True)
BINDING = ops.Transport("binding")
MAYBE_VALUE = ops.Value(optional=True)
REPLACE = ops.Flag("replace")
EPOCH = ops.Number("epoch", 1, optional=True)
_COUNTER = ops.Number("counter", 1)
_IF_UNCHANGED = ops.Flag("if_unchanged")


class Verified(NamedTuple):
    """What the caller of `reconnect` has verified. The id and the creation time identify a life."""

    session_id: str
    created_at_ms: int
    expected_value: bytes | None  # None if any value will do. Empty bytes also match a session without a value.
    epoch: int | None = None
    seen: int | None = None  # the `spent_proofs` that its `get` has found, if it comes from one


def checked_session(session: Session, new_value: bytes | None, if_unchanged: bool) -> Verified:
    """Return what a reconnect requires of the session. Raises InvalidArgument."""
    if not isinstance(session, Session):
        problem = f"must be the Session whose value you verified, not {type(session).__name__}; `get` returns it"
        raise InvalidArgument("session", problem)
    _IF_UNCHANGED.validate(if_unchanged)
    session_id, created_at_ms, epoch = all_plain(session.session_id, session.created_at_ms, session.epoch)
    CREATED_AT_MS_OF_A_SESSION.validate(created_at_ms)  # A program may have rebuilt the session from its own records.
    EPOCH.validate(epoch)
    must_match = if_unchanged or new_value is not None
    expected_value = (session.value or b"") if must_match else None
    return Verified(session_id, created_at_ms, expected_value, epoch, seen_proofs(session))


def checked_proof(counter: int | None, token: bytes | None) -> bytes | None:
    """Return the digest of the token, or None for a counter. Raises InvalidArgument unless exactly one is valid."""
    if (counter is None) == (token is None):
        raise InvalidArgument("counter", "pass either a counter or a token, to prove that the request is not a replay")
    if token is None:
        if type(counter) is float or (type(counter) is int and counter > ops.NUMBER_MAX):
            advice = "pass a time in microseconds, such as time.time_ns() // 1000, or a random nonce as `token`"
            raise InvalidArgument("counter", f"{_COUNTER.problem_with(counter)}; {advice}")
        _COUNTER.validate(counter)
        return None
    if type(token) is not bytes:
        raise InvalidArgument("token", ops.must_be_bytes(token))
    if not 0 < len(token) <= TOKEN_BYTES_MAX:
        raise InvalidArgument("token", f"must be 1 to {TOKEN_BYTES_MAX} bytes, but has {len(token)} bytes")
    return hashlib.blake2b(token, digest_size=ops.TOKEN_DIGEST_BYTES).digest()


def last_value_from(result: object, session_id: str, log: logging.Logger) -> bytes | None:
    """Return the last value in a result of `on_release`, or None.

    An unusable value is only logged, because failing would keep the session here forever. Other objects are ignored,
    because a callback such as `connections.pop` returns one without meaning to save it.
    """
    result = bytes(result) if isinstance(result, (bytearray, memoryview)) else plain(result)
    if not isinstance(result, (bytes, str)):
        return None
    try:
        MAYBE_VALUE.validate(result)
    except InvalidArgument as error:
        log.error("the last value of session %s was not saved: the result of on_release %s", session_id, error.problem)
        return None
    assert isinstance(result, bytes)
    return result
