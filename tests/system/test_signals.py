"""SIGTERM lets a command clean up, but cannot be put off for good."""

import signal
import subprocess
import sys

import pytest

pytestmark = pytest.mark.real_clock

PROGRAM = """
import signal, time
from raftstore.system import signals
signals.CLEANUP_MAX_S = {limit_s}
with signals.ending_like_ctrl_c():
    try:
        signal.raise_signal(signal.SIGTERM)
    finally:
        {cleanup}
        print("clean", flush=True)
"""


@pytest.mark.parametrize(
    ("cleanup", "limit_s", "printed"),
    [("signal.raise_signal(signal.SIGTERM)", 60, "clean\n"), ("time.sleep(60)", 1, "")],
    ids=["a second signal", "a cleanup that hangs"],
)
def test_the_process_dies_of_its_signal(cleanup, limit_s, printed):
    command = [sys.executable, "-c", PROGRAM.format(cleanup=cleanup, limit_s=limit_s)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (-signal.SIGTERM, printed, "")


IN_A_TASK = """
import asyncio, signal
from raftstore.system import signals
async def work():
    try:
        signal.raise_signal(signal.SIGTERM)
        await asyncio.sleep(60)
    except BaseException as problem:
        print(type(problem).__name__, flush=True)
        raise
signal.signal(signal.SIGINT, signal.{on_sigint})
with signals.ending_like_ctrl_c():
    asyncio.run(work())
"""


@pytest.mark.parametrize(
    ("on_sigint", "raised"), [("default_int_handler", "CancelledError"), ("SIG_IGN", "KeyboardInterrupt")]
)
def test_a_task_is_cancelled_unless_sigint_is_ignored(on_sigint, raised):
    command = [sys.executable, "-c", IN_A_TASK.format(on_sigint=on_sigint)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout.strip()) == (-signal.SIGTERM, raised)


IN_A_CALLBACK = """
import asyncio, signal
from raftstore.system import signals
def answer(future):
    if not future.done():
        {between}
        future.set_result(None)
async def work():
    future = asyncio.get_running_loop().create_future()
    future.get_loop().call_soon(answer, future)
    await future
signal.signal(signal.SIGINT, signal.default_int_handler)
with signals.ending_like_ctrl_c():
    try:
        asyncio.run(work())
    except KeyboardInterrupt:
        print("aborted", flush=True)
"""


def run_with(between):
    command = [sys.executable, "-c", IN_A_CALLBACK.format(between=between)]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM"])
def test_a_signal_that_meets_an_arriving_answer_leaves_no_traceback(name):
    done = run_with(f"signal.raise_signal(signal.{name})")
    assert (done.stdout, done.stderr) == ("aborted\n", "")


def test_a_future_that_is_settled_twice_is_still_reported():
    assert "InvalidStateError" in run_with("future.set_result(None)").stderr
