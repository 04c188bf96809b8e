"""How the public types print, and what a type checker makes of them."""

import json
import subprocess
import sys

import msgpack
import pytest

from raftstore import InvalidArgument, Reason, SessionState, Unavailable

TYPED_PROGRAM = """
from typing import assert_type

import raftstore
from raftstore import BlockingHost, Host, RaftstoreError, Reason, Rejected


async def kick(host: Host) -> None:
    try:
        async for session in host.sessions(prefix="alice/"):
            assert_type(session.is_owner_lost, bool)
            await host.end(session)
    except Rejected as refusal:
        assert_type(refusal.reason, Reason)
    except RaftstoreError as problem:
        assert_type(problem.reason, Reason | None)


def hosts(embedded: raftstore.SessionHost, worker: raftstore.WorkerHost) -> list[Host]:
    return [embedded, worker]


def blocking(embedded: raftstore.BlockingSessionHost, worker: raftstore.BlockingWorkerHost) -> list[BlockingHost]:
    return [embedded, worker]
"""


@pytest.mark.parametrize("state", SessionState)
def test_a_state_prints_as_its_name(state):
    assert str(state) == f"{state}" == f"{state:>12}".strip() == state.name


def test_a_state_is_serialized_as_its_number():
    state = SessionState.FROZEN
    assert json.dumps(state) == f"{state:d}" == "3" and msgpack.packb(state) == msgpack.packb(3)


def test_every_error_has_a_reason():
    assert InvalidArgument("limit", "is wrong").reason is None
    assert Unavailable(Reason.NO_QUORUM).reason is Reason.NO_QUORUM


@pytest.mark.slow
@pytest.mark.real_clock
def test_code_for_either_host_passes_mypy(tmp_path):
    pytest.importorskip("mypy", reason="needs mypy: pip install '.[lint]'")
    (tmp_path / "mypy.ini").write_text("[mypy]\nstrict = true\nfollow_imports = silent\n")
    options = ["--config-file", tmp_path / "mypy.ini", "--cache-dir", tmp_path / "cache"]
    command = [sys.executable, "-m", "mypy", *options, "-c", TYPED_PROGRAM]
    checked = subprocess.run(command, capture_output=True, text=True, check=False)
    assert checked.returncode == 0, checked.stdout
