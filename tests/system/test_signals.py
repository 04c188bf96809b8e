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
