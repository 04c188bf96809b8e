"""Programs that a node starts do not inherit its resource reservation."""

import os
import subprocess
import sys

import pytest

from raftstore import deploy
from raftstore.system import priority, programs
from raftstore.system.programs import CommandError, call_in_child, run

REPORT = "nice; cat /proc/self/oom_score_adj"
NODE = """
import asyncio, subprocess, sys
from raftstore.system.programs import start_program, wait_or_kill

async def main():
    await wait_or_kill(await start_program(*sys.argv[1:], stdin=subprocess.DEVNULL))

asyncio.run(main())
"""


def started_by_node(nice, *command):
    words = ["nice", "-n", str(nice - os.nice(0)), sys.executable, "-c", NODE, *command]
    done = subprocess.run(words, capture_output=True, text=True, check=True)
    if "niceness" in done.stderr:
        pytest.skip("this process may not raise a priority")
    return done.stdout.split()


def test_the_unit_reserves_cpu_and_memory_and_survives_the_oom_kill_of_a_hook():
    settings = dict(line.split("=", 1) for line in deploy.text(deploy.UNIT).splitlines() if line[:1].isalpha())
    assert int(settings["Nice"]) < 0 and int(settings["OOMScoreAdjust"]) < 0 and int(settings["CPUWeight"]) > 100
    assert settings["MemoryMin"] and settings["Slice"] == "-.slice"
    assert settings["OOMPolicy"] == "continue"


@pytest.mark.parametrize(("of_node", "of_hook"), [(-15, 0), (19, 19)])
def test_a_hook_never_runs_above_normal_priority(of_node, of_hook):
    assert started_by_node(of_node, "sh", "-c", "nice") == [str(of_hook)]


def test_a_long_running_program_gets_a_normal_oom_score_and_wireguard_go_keeps_that_of_the_node(monkeypatch):
    """Few test machines may lower a score, so the node pretends, and a higher score stands for the normal one."""
    inherited = priority.oom_score_adjust()
    monkeypatch.setattr(priority, "oom_score_adjust", lambda: -900)
    monkeypatch.setattr(priority, "NORMAL_OOM_SCORE", 1_000)
    assert run("sh", "-c", REPORT, within=priority.without_reserve()).split()[1] == "1000"
    assert run("sh", "-c", REPORT, within=priority.at_normal_priority()).split()[1] == str(inherited)


@pytest.mark.parametrize(("text", "mode"), [(None, 0), ("#!/bin/sh\n", 0o600), ("#!/bin/sh\r\ntrue\r\n", 0o700)])
def test_a_hook_that_cannot_start_is_distinguished_from_one_that_fails(text, mode, tmp_path):
    started_by_node(-15, "true")
    hook = tmp_path / "hook"
    if text is not None:
        hook.write_bytes(text.encode())
        hook.chmod(mode)
    with pytest.raises(subprocess.CalledProcessError) as failure:
        started_by_node(-15, str(hook))
    assert failure.value.stderr.splitlines()[-1].startswith(("FileNotFoundError", "PermissionError"))


def test_a_call_in_a_child_returns_its_result_or_names_its_failure():
    assert call_in_child(os.getppid) == os.getpid()
    with pytest.raises(CommandError, match="invalid literal"):
        call_in_child(int, "many")


async def test_an_empty_program_does_not_succeed_under_nice(tmp_path, monkeypatch):
    """`nice` would run it as a shell script, so an announce program that is being rewritten would report success."""
    monkeypatch.setattr(programs, "without_reserve", lambda: ["nice"])
    path = tmp_path / "announce"
    path.touch(0o755)
    with pytest.raises(OSError, match="it is empty"):
        await (await programs.start_program(str(path), stdin=subprocess.DEVNULL)).wait()
