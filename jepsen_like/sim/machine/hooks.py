"""The production `Hook` in front of a simulated VPN, whose programs are slow, fail and hang.

The VPN's clients are the peers of the machine's `Kernel`, so `Kernels` checks that no two VPNs serve the same client.
The check `hook_calls` fails if a `release` gets the session with another owner's binding. The simulated scripts admit
no client without a session, so it also fails if the comparison with the VPN's list releases one as such, or if the
node calls `unasked`.

The VPN obeys `spare_logins`, so `Kernels` also checks that the node never says it wrongly. `hook_calls` fails if the
release of a session without a client aborts a login.

One assumption is not checked: the programs exit with the process that started them, as they do under systemd.
"""

import asyncio
import json
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from typing import IO, Any

from jepsen_like.sim.machine.kernel import Kernel, SimGate
from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.patching import patched
from raftstore.hook import program
from raftstore.hook.gateway import Hook
from raftstore.hook.places import GatedPlace
from raftstore.node.node import Node
from raftstore.types import Session

QUICK_S = 0.005
FAILS = 0.03  # probability that a program fails
SLOW_S = (1.2, 2.5, 9.0)  # The last one is killed before it finishes.
RIGHT_BEHIND_NS = 250 * MS  # one commit plus one poll of the hook
NO_PID = 1 << 30  # No real process has this PID.


class SimProgram(program.HookProgram):
    """A program that lists its VPN's connections."""

    def declares(self, word: str) -> bool:
        return word in ("list", "unasked")


class SimHook(Hook):
    """The production hook of one process."""

    def __init__(
        self, node: Node, kernel: Kernel, rng: Random, change_s: float, violation: Callable[[str, str], None]
    ) -> None:
        places = [GatedPlace("tun0")] if kernel.has_gate else []
        super().__init__(node, "hook", places, lambda _name: SimGate(kernel))
        self.kernel = kernel
        self.attempts: dict[str, str] = {}  # the clients that are connecting to its VPN, by their transport ids
        self.at_next_release: dict[str, Callable[[], None]] = {}  # what a client does just when its release begins
        self._settling: set[str] = set()  # the sessions that are being released because they have no client
        self._releasing: set[str] = set()  # the sessions that the node releases on its own, without need of a list
        self.is_started = False
        self.queued_at = 0  # when a release last started right after another one for the same client
        self._released_at: dict[str | None, int] = {}
        self._rng = rng
        self._change_s = change_s
        self._violation = violation

    def _make_program(self, path: str) -> program.HookProgram:
        return SimProgram(path, self.node.node_id)

    async def start(self) -> None:
        loop: Any = asyncio.get_running_loop()
        loop.start_program = self._start_program
        await super().start()
        self.is_started = True

    async def _settle_absent(self, session_id: str, is_gone: bool) -> None:
        self._settling.add(session_id)
        try:
            await super()._settle_absent(session_id, is_gone)
        finally:
            self._settling.discard(session_id)

    async def _release(self, session_id: str, current: Session | None, is_detach: bool = False) -> None:
        self._releasing.add(session_id)
        try:
            await super()._release(session_id, current, is_detach)
        finally:
            self._releasing.discard(session_id)

    def _start_program(self, what: str, session: dict[str, Any], stdout: IO[bytes] | None) -> HookProcess:
        if stdout is not None:
            return HookProcess(asyncio.get_running_loop().create_task(self._list(stdout)))
        if what == "unasked":
            self._violation(
                "hook_calls", f"{self.node.node_id} blamed {session['connections']}, although all have asked"
            )
        if what == "release":
            self._judge_release(session)
            self.at_next_release.pop(session["session_id"], lambda: None)()
        session_id = session.get("session_id")
        now = self.kernel.now()
        if what == "release" and now - self._released_at.get(session_id, 0) < RIGHT_BEHIND_NS:
            self.queued_at = now
        return HookProcess(asyncio.get_running_loop().create_task(self._run_program(what, session)))

    def _judge_release(self, session: dict[str, Any]) -> None:
        release = f"the release of {session['session_id']} at {self.node.node_id}"
        if session.get("last_binding") and session["owner"] != self.node.node_id:
            self._violation("hook_calls", f"{release} got the binding of {session['owner']}")
        if session["session_id"] not in self._releasing:
            self._violation("hook_calls", f"{release} came only after two lists had shown it without a session")

    async def _list(self, stdout: IO[bytes]) -> int:
        lines = [*(f"up {name}@{self.kernel.arrivals[name]} {name}" for name in self.kernel.peers), "end"]
        lines[:0] = (f"login {transport_id} {name}" for transport_id, name in self.attempts.items())
        await asyncio.sleep(QUICK_S)  # The list is out of date when it arrives.
        stdout.write("\n".join(lines).encode())
        return 0

    async def _run_program(self, what: str, session: dict[str, Any]) -> int:
        """Simulate the program and return its exit status. A failing program may or may not have done its work."""
        kernel, rng = self.kernel, self._rng
        chance = rng.random() if self.is_started and kernel.may_fail else 1.0
        if chance >= FAILS + kernel.hangs:
            is_quick = what == "acquire" or (kernel.may_fail and rng.random() < 0.7)
            await asyncio.sleep(QUICK_S if is_quick else self._change_s)
            self._change(what, session)
            return 0
        kernel.has_hung = True
        with kernel.trouble():
            await asyncio.sleep(QUICK_S if chance < FAILS else rng.choice(SLOW_S))
            if chance >= FAILS / 2:
                self._change(what, session)
            return int(chance < FAILS)

    def _change(self, what: str, session: dict[str, Any]) -> None:
        if what == "reset":
            self.attempts.clear()
            self.kernel.peers.clear()
            return
        if what == "unasked":
            return
        session_id = session["session_id"]
        if what == "acquire":
            self.kernel.add(session_id, session_id.encode())
        else:
            self._released_at[session_id] = self.kernel.now()
            self._abort_logins(session_id, session)
            self.kernel.remove(session_id)

    def _abort_logins(self, session_id: str, session: dict[str, Any]) -> None:
        logins = [transport_id for transport_id, name in self.attempts.items() if name == session_id]
        binding = session.get("binding") or session.get("last_binding") or {}
        if session_id not in self.kernel.peers and binding.get("transport_id") not in logins:
            if session.get("spare_logins"):
                return
            if logins and session_id in self._settling:
                self._violation("hook_calls", f"{self.node.node_id} aborted a login of {session_id}, which had left")
        for transport_id in logins:
            del self.attempts[transport_id]


class HookProcess:
    """The part of a child process that `Hook` uses. It is killed when its waiter is cancelled."""

    pid = NO_PID

    def __init__(self, task: asyncio.Task[int]) -> None:
        self._task = task
        self.returncode: int | None = None

    async def wait(self) -> int:
        try:
            self.returncode = await self._task
        except asyncio.CancelledError:
            self.returncode = -signal.SIGKILL
            raise
        return self.returncode


async def _start_program(_program: str, what: str, *, stdin: IO[bytes], stdout: IO[bytes] | None) -> Any:
    loop: Any = asyncio.get_running_loop()
    text = stdin.read()
    return loop.start_program(what, json.loads(text) if text else {}, stdout)


@contextmanager
def virtual_programs() -> Iterator[None]:
    """Temporarily make hooks start and kill simulated programs."""
    with (
        patched(program, "start_program", lambda *words, env=None, **files: _start_program(*words, **files)),
        patched(os, "killpg", lambda _pid, _signal: None),
    ):
        yield
