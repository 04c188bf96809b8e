"""Runs a command in its own process against fake nodes, and ends it in one of several ways.

A command that asks a node is disturbed when the node has acted, but has not finished its answer. A command that only
writes files is disturbed while it syncs one.
"""

import asyncio
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import pytest

from raftstore.members import Member
from raftstore.ownership import StateMachine
from raftstore.ownership.snapshot import FrozenState
from raftstore.storage.snapshot_format import SnapshotHeader, encode_file
from raftstore.storage.wal_format import digest16
from tests.support.fake_cluster import WAIT_S, FakeCluster
from tests.support.machines import encode_map

EVENTS = 6
EVENTS_BEFORE_PAUSE = 3
COMMAND = 'import runpy; runpy.run_module("raftstore", run_name="__main__")'
# A limit on the size of files fails a write as a full disk does, and needs no root.
LIMITED = "import resource; resource.setrlimit(resource.RLIMIT_FSIZE, ({size}, {size}))\n"
SIGNALED = """
import itertools, os
sync, calls = os.fsync, itertools.count(1)
def signal_and_sync(descriptor):
    if next(calls) == {call}:
        os.kill(os.getpid(), {number})
    sync(descriptor)
os.fsync = signal_and_sync
"""
# A test that runs in the background of a shell inherits an ignored SIGINT, and under nohup an ignored SIGHUP.
AS_IN_A_TERMINAL = """
import signal
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGHUP, signal.SIG_DFL)
"""


class Ended(NamedTuple):
    status: int
    stdout: str
    stderr: str


def backup() -> bytes:
    machine = StateMachine()
    machine.apply(1, 1, encode_map(1, [Member("vpn-1", "vpn-1:1")], {}))
    return b"".join(encode_file(SnapshotHeader(1, 1, digest16("test")), FrozenState(machine).chunks()))


class Desk:
    """The operator's directory, and a node that can pause in the middle of each kind of answer."""

    def __init__(self, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
        self.cluster = cluster
        self.directory = cluster.path.parent
        self.monkeypatch = monkeypatch
        self.node = cluster.nodes["vpn-1"]
        self.failure: Exception | None = None  # The node raises it after its pause.
        self._pauses = False
        self._has_paused = threading.Event()
        self._may_go_on = asyncio.Event()
        for _ in range(EVENTS):
            self.node.add_event()
        for name in ("change_table", "change_map"):
            monkeypatch.setattr(self.node, name, self._pausing_after(getattr(self.node, name)))
        monkeypatch.setattr(self.node, "snapshot", self._snapshot)
        monkeypatch.setattr(self.node, "events", self._events)

    def files(self) -> dict[str, bytes]:
        found = filter(Path.is_file, self.directory.rglob("*"))
        return {str(path.relative_to(self.directory)): path.read_bytes() for path in found}

    def start(
        self, words: Sequence[str], *, stdout=subprocess.PIPE, prelude: str = "", within: Sequence[str] = (), **env: str
    ) -> subprocess.Popen[str]:
        command = [*within, sys.executable, "-B", "-c", AS_IN_A_TERMINAL + prelude + COMMAND, *words]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "PYTHONUNBUFFERED": ""} | env
        return subprocess.Popen(
            command, stdout=stdout, stderr=subprocess.PIPE, cwd=self.directory, env=environment, errors="replace"
        )

    def run(self, words: Sequence[str], **options) -> Ended:
        return wait_for(self.start(words, **options))

    def disturb(self, words: Sequence[str], act: Callable[[subprocess.Popen[str]], object], **options) -> Ended:
        """Run the command, and call `act` while the node pauses."""
        self._pauses = True
        with self.start(words, **options) as process:
            try:
                assert self._has_paused.wait(WAIT_S)
                act(process)
                return wait_for(process)
            finally:
                process.kill()
                self.go_on()

    def go_on(self) -> None:
        self._pauses = False
        self.cluster.call(self._may_go_on.set)

    async def _pause(self) -> None:
        if self._pauses:
            self._has_paused.set()
            await self._may_go_on.wait()
            if self.failure is not None:
                raise self.failure

    def _pausing_after(self, change):
        async def change_and_pause(*arguments):
            result = await change(*arguments)
            await self._pause()
            return result

        return change_and_pause

    async def _snapshot(self, **_options):
        data = backup()
        yield data[:100]
        await self._pause()
        yield data[100:]

    async def _events(self, after=0):
        for event in self.node.log[after:]:
            yield event
            if event["number"] == EVENTS_BEFORE_PAUSE:
                await self._pause()
        await asyncio.Event().wait()


def wait_for(process: subprocess.Popen[str]) -> Ended:
    with process:
        try:
            stdout, stderr = process.communicate(timeout=WAIT_S)
        finally:
            process.kill()
    return Ended(process.returncode, stdout or "", stderr)


# ---- the ways to end a command

Ending = Callable[[Desk, Sequence[str]], Ended]


def named(name: str, ending: Ending) -> Ending:
    ending.__name__ = name
    return ending


def closed_pipe(desk: Desk, words: Sequence[str]) -> Ended:
    reading, writing = os.pipe()
    os.close(reading)
    with open(writing, "wb") as pipe:
        return desk.run(words, stdout=pipe)


def closed_stdout(desk: Desk, words: Sequence[str]) -> Ended:
    return desk.run(words, within=["sh", "-c", 'exec "$@" >&-', "-"])


def closed_stderr(desk: Desk, words: Sequence[str]) -> Ended:
    return desk.run(words, prelude="import os; reading, writing = os.pipe(); os.close(reading); os.dup2(writing, 2)\n")


def reader_leaves(desk: Desk, words: Sequence[str], then: int | None = None) -> Ended:
    reading, writing = os.pipe()

    def leave(process: subprocess.Popen[str]) -> None:
        os.close(reading)
        if then is None:
            desk.go_on()
        else:
            process.send_signal(then)

    with open(writing, "wb") as pipe:
        return desk.disturb(words, leave, stdout=pipe)


def ctrl_c_in_pipeline(desk: Desk, words: Sequence[str]) -> Ended:
    return reader_leaves(desk, words, then=signal.SIGINT)


def full_stdout(desk: Desk, words: Sequence[str]) -> Ended:
    with Path("/dev/full").open("wb") as full:
        return desk.run(words, stdout=full)


def stdout_on_full_disk(desk: Desk, words: Sequence[str]) -> Ended:
    if os.geteuid() != 0:
        pytest.skip("only root can mount a file system")
    script = 'mkdir full; mount -t tmpfs -o size=4k tmpfs full; head -c 4096 /dev/zero >full/a; exec "$@" >full/b'
    return desk.run(words, within=["unshare", "--mount", "sh", "-ec", script, "-"])


def stdout_fills_up(desk: Desk, words: Sequence[str]) -> Ended:
    """Without a buffer, Python does not notice a write that succeeds in part."""
    with (desk.directory / "printed").open("wb") as file:
        ended = desk.run(words, stdout=file, prelude=LIMITED.format(size=20), PYTHONUNBUFFERED="1")
    (desk.directory / "printed").unlink()
    return ended


def disk_full_at(size: int) -> Ending:
    return named("full_disk", lambda desk, words: desk.run(words, prelude=LIMITED.format(size=size)))


def at_answer(number: signal.Signals) -> Ending:
    return named(number.name, lambda desk, words: desk.disturb(words, lambda process: process.send_signal(number)))


def at_sync(call: int, number: signal.Signals) -> Ending:
    prelude = SIGNALED.format(call=call, number=number.value)
    return named(f"{number.name}_at_sync_{call}", lambda desk, words: desk.run(words, prelude=prelude))


def lost_answer(desk: Desk, words: Sequence[str]) -> Ended:
    def hang_up() -> None:
        for connection in list(desk.cluster.servers["vpn-1"]._slots.taken):
            connection.hang_up()

    return desk.disturb(words, lambda _: desk.cluster.call(hang_up))


def node_fails(desk: Desk, words: Sequence[str]) -> Ended:
    desk.failure = RuntimeError("a bug in the node")
    return desk.disturb(words, lambda _: desk.go_on())


def node_stops(desk: Desk, words: Sequence[str]) -> Ended:
    return desk.disturb(words, lambda _: desk.cluster.stop("vpn-1"))
