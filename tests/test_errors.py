"""Errors cross process boundaries, for example from a worker of `multiprocessing`."""

import pickle

import pytest

from raftstore import errors
from raftstore.client import NoAnswer, RequestFailed, Unreachable
from raftstore.types import OpId, Reason, Session, SessionState

SESSION = Session("alice", SessionState.RECOVERING, "vpn-1", 1, 2, None, 0, 60_000)


@pytest.mark.parametrize(
    "error",
    [
        errors.ConfigError("no such node"),
        errors.FormatError("data/identity", 9, "is of a later release"),
        errors.InvalidArgument("ttl_ms", "must be positive"),
        errors.Rejected(Reason.OWNERSHIP_CONFLICT, SESSION, detail="ask there", retry_after_ms=5),
        errors.Unavailable(Reason.NO_QUORUM, "no leader"),
        errors.OutcomeUnknown(OpId("vpn-1", 1, 2), Reason.NODE_STOPPING, "alice", session=SESSION),
        Unreachable("unix:api.sock", "refused"),
        NoAnswer("unix:api.sock", "closed", may_have_happened=True),
        RequestFailed("unix:api.sock", 502, "from a proxy"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_an_error_survives_pickling(error: errors.RaftstoreError) -> None:
    """Its class, its text and its fields stay the same."""
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))
