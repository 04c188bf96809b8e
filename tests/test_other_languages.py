"""The example of docs/embed/other-languages.md, verbatim, against nodes of `raftstore run`."""

import asyncio
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from raftstore.system.clock import SystemClock
from raftstore.testing.processes import LocalProcesses
from raftstore.testing.waiting import PATIENCE_S

pytestmark = pytest.mark.real_clock

GUIDE = Path(__file__).parents[1] / "docs/embed/other-languages.md"


def boottime_ms():
    return SystemClock.now_ns() // 1_000_000


async def test_the_example_with_curl_gets_deadlines_that_a_move_keeps():
    for program in ("curl", "jq"):
        if shutil.which(program) is None:
            pytest.skip(f"not installed: {program}")
    [script] = re.findall(r"```sh\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    async with LocalProcesses(3) as cluster:
        begun_ms = boottime_ms()
        options = {"cwd": cluster.directory, "capture_output": True, "text": True, "timeout": PATIENCE_S}
        done = await asyncio.to_thread(subprocess.run, ["sh", "-c", script], **options)
        assert (done.returncode, done.stderr) == (0, "")

        owner = cluster.clients["vpn-1"]
        session = await owner.get("alice")
        shown = re.findall(rf"alice may pass under epoch {session.epoch} until (\d+)\n", done.stdout)
        assert len(shown) == 3, done.stdout
        deadline_ms = max(map(int, shown))
        assert begun_ms < deadline_ms <= boottime_ms() + 1_000

        await owner.migrate("alice", expected_version=session.state_version, to="vpn-2")
        assert boottime_ms() >= deadline_ms
        assert await owner.promise("alice", session.epoch) == {"owns": False, "epoch": None, "valid_ms": 0}
