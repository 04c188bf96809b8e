"""Our names for the private state of the stock library (pysyncobj_adapter.py)."""

import socket

import pytest
from pysyncobj import SyncObj

from raftstore.raft.pysyncobj_adapter import IN_CONSTRUCTOR, STILL_USED, InvariantViolation
from tests.support.raft_messages import Alone

NAMES = {
    "role": "raftState",
    "term": "raftCurrentTerm",
    "commit_index": "raftCommitIndex",
    "last_applied": "raftLastApplied",
}


@pytest.mark.parametrize(("ours", "stock"), NAMES.items())
def test_both_names_refer_to_the_same_attribute(ours, stock):
    """If stock code or ours writes one of the names, the other one changes too."""
    raft = Alone().raft
    for written, read in ((ours, "_SyncObj__" + stock), ("_SyncObj__" + stock, ours)):
        setattr(raft, written, getattr(raft, written) + 1)
        assert getattr(raft, read) == getattr(raft, written)
        assert not {ours, "_SyncObj__" + stock} & set(vars(raft))  # Neither name has a value of its own.


def test_only_what_we_use_of_the_stock_class_can_run():
    """A version that calls it by another name would run its own method in place of ours."""
    raft = Alone().raft
    methods = {name.removeprefix("_SyncObj") for name, method in vars(SyncObj).items() if callable(method)}
    used = {*IN_CONSTRUCTOR, *STILL_USED}
    assert used < methods
    for name in methods - used:
        with pytest.raises(InvariantViolation):
            getattr(raft, f"_SyncObj{name}" if name.startswith("__") else name)()


def test_the_import_of_pysyncobj_leaves_inet_ntop_working():
    assert socket.inet_ntop(socket.AF_INET6, bytes(15) + b"\x01") == "::1"
