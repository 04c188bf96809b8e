"""The commands of docs/start/start.md, typed into one shell, print what the page shows."""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from raftstore.testing.files import free_ports, temporary_directory
from raftstore.testing.waiting import wait_until

GUIDE = Path(__file__).parents[2] / "docs/start/start.md"
STEP = re.compile(r"^\$ ((?:.*&\n)*.*\n)((?:(?!\$ |```).*\n)*)", re.MULTILINE)
PROMPT = "<ready>"
VARYING = {
    r"\d+ \d{4}-\d\d-\d\dT[\d:.]+Z": "EVENT",  # its number and its time
    r"\b(leader|follower|candidate)(?= +(serves|no majority))": "ROLE",
    r"\b[1-9][\d.]* m?s +\d+ +\d+\.\d+\.\S+": "LEASE LAG RELEASE",
    r"\b0 ms +(\d+|-) +\d+\.\d+\.\S+": "EXPIRED LAG RELEASE",  # A new leader has never heard from the minority.
}
# The two requests of the race are answered and recorded in either order. These patterns swap them into the page's.
RACES = (
    r"(?s)\A(session .*\n)(raftstore: rejected: OWNERSHIP_CONFLICT.*\n)",
    r"(?m)^(.* Reattached .*\n)(.*OWNERSHIP_CONFLICT.*\n)",
)


def steps():
    """Return each command of the page, with the output that follows it."""
    return STEP.findall(GUIDE.read_text())


def normalized(output):
    for race in RACES:
        output = re.sub(race, r"\2\1", output)
    for varying, name in VARYING.items():
        output = re.sub(varying, name, output)
    return " ".join(output.split())  # The page wraps long lines.


def matches(shown, printed):
    pattern = ".*".join(re.escape(part.strip()) for part in normalized(shown).split("..."))
    return re.fullmatch(pattern, normalized(printed)) is not None


class Shell:
    def __init__(self, process):
        self._process = process

    def type(self, command):
        """Return what the command prints on both streams."""
        self._process.stdin.write(f"{command}\necho '{PROMPT}'\n")
        self._process.stdin.flush()
        printed = ""
        while (line := self._process.stdout.readline()) != f"{PROMPT}\n":
            assert line, f"The shell has exited: {printed}"
            printed += line
        return printed

    def watch(self, command, shown):
        """Repeat a command until it prints this, as the reader does where the page says to wait."""
        printed = []

        def is_shown():
            printed[:] = [self.type(command)]
            return matches(shown, printed[0])

        with suppress(TimeoutError):
            wait_until(is_shown, error=TimeoutError)
        return printed[0]


@pytest.fixture
def directory():
    path = temporary_directory()  # It is short enough for the nodes' sockets.
    yield path
    shutil.rmtree(path)


@pytest.fixture
def shell(directory):
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    environment.pop("RAFTSTORE_CONFIG", None)
    streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(["bash"], cwd=directory, env=environment, start_new_session=True, **streams) as process:
        try:
            yield Shell(process)
        finally:
            os.killpg(process.pid, signal.SIGKILL)  # The nodes are in the shell's group.


def use_free_ports(config):
    """Move the nodes off the default ports, which a developer's own cluster may have."""
    ports = iter(free_ports(3))
    text, count = re.subn(r'(?m)^(peer = "127\.0\.0\.1):\d+', lambda it: f"{it[1]}:{next(ports)}", config.read_text())
    assert count == 3
    config.write_text(text)


@pytest.mark.real_clock
@pytest.mark.parametrize("leader", ["vpn-1", "vpn-3"], ids=["a follower is cut off", "the leader is cut off"])
def test_each_command_prints_what_the_page_shows(shell, directory, leader):
    walk = steps()
    assert len(walk) == GUIDE.read_text().count("\n$ ") > 0
    for command, shown in walk:
        if command == "raftstore partition --node vpn-3\n":
            assert shell.type(f"raftstore leader transfer --to {leader}") == f"{leader} leads\n"
        printed = shell.watch(command, shown) if command == "raftstore status\n" else shell.type(command)
        assert matches(shown, printed), f"$ {command}{printed}"
        if command.startswith("raftstore init"):
            use_free_ports(directory / "mycluster/cluster.conf")
    assert shell.type("for node in $vpn1 $vpn2 $vpn3; do wait $node; echo $?; done") == "0\n0\n0\n"


@pytest.mark.parametrize(
    ("shown", "printed", "is_equal"),
    [
        ("vpn-1 leader serves 0 1981 ms 0 0.10.0", "vpn-1  follower  serves  0  2050 ms  1  0.11.0", True),
        ("vpn-1 leader serves 0 1981 ms 0 0.10.0", "vpn-1 leader serves 1 1981 ms 0 0.10.0", False),
        ("vpn-3 follower no majority 1 0 ms 15 0.10.0", "vpn-3 follower no majority 1 880 ms 15 0.10.0", False),
        ("owner vpn-3\n...\n", "owner vpn-3\nepoch 1\n", True),
        ("owner vpn-3\n...\n", "owner vpn-1\nepoch 1\n", False),
        ("", "an error\n", False),
    ],
)
def test_only_what_varies_may_differ(shown, printed, is_equal):
    assert matches(shown, printed) is is_equal
