"""Runs the manual's recipe as the program on every node, and compares the peers in its data path with `owns()`.

A peer counts as served until it is removed or `on_fenced` is called, and only while the node's lease lasts, as the
manual requires of a kernel. `gateway` checks that no two nodes serve the same session in this sense. While the program
is idle, it must have a peer for each session that its node owns, and none for a session that its node has lost.

Each node also has a resident: a client that never sends another request, so only the recipe can bring it back after an
outage. At the end, every session bound at a member must be served there, and no other session may be served.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from random import Random

from jepsen_like.sim.callers.load import SimLoad
from jepsen_like.sim.callers.recipe import follow_recipe
from jepsen_like.sim.cluster.process import FENCE_MAX_NS, Process
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.errors import RaftstoreError
from raftstore.ownership import to_session
from raftstore.types import Session, Table

CHANGES_S = (0, 0.001, 0.03)  # how long it takes to add or remove a peer
POLL_NS = 250 * MS
RESIDENT_TRIES = 20
RESIDENT_TTL_MS = 600_000  # longer than any run


class RecipeProgram:
    """The recipe and its data path in one process."""

    def __init__(self, load: SimLoad, process: Process) -> None:
        self._process = process
        self._world = load.world
        self._rng = Random(f"recipe:{load.plan.seed}:{process.name}")
        self.peers: dict[str, str] = {}  # the remote address of each session
        self._adding: set[str] = set()  # sessions whose peers are being added, unless fenced since
        self._wrong_since: dict[str, int] = {}  # sessions with wrong peers and no change in progress
        process.node.on_fenced(lambda session_id, epoch, reason: self._adding.discard(session_id))
        self.carry = follow_recipe(load.noted(process, self._rng), self._add_peer, self._remove_peer)

    async def _add_peer(self, session_id: str, remote: str) -> None:
        epoch = self._process.node.owned_epoch(session_id)
        if epoch is None:
            self._world.violation("recipe", f"{self._process.name} adds a peer for {session_id} without owning it")
            return
        self._adding.add(session_id)
        await self._change(session_id)
        self.peers[session_id] = remote
        if session_id in self._adding:
            self._adding.remove(session_id)
            self._process.gateway.begin(session_id, epoch)

    async def _remove_peer(self, session_id: str) -> None:
        await self._change(session_id)
        self.peers.pop(session_id, None)
        self._process.gateway.carried.pop(session_id, None)

    async def _change(self, session_id: str) -> None:
        self._wrong_since.pop(session_id, None)
        await asyncio.sleep(self._rng.choice(CHANGES_S))

    def poll(self) -> None:
        """Report a violation if a peer stays missing or left over for too long while the process is running."""
        process, now = self._process, self._world.scheduler.now
        if process.runtime is None or max(process.life.paused_until, process.life.stalled_until) > now - POLL_NS:
            self._wrong_since.clear()
            return
        owned = process.runtime.owned
        missing = [one for one, _ in owned.held() if process.node.owns(one) and one not in self.peers]
        left_over = [one for one in self.peers if owned.carried_epoch(one) is None]
        self._wrong_since = {one: self._wrong_since.get(one, now) for one in missing + left_over}
        for session_id, since in self._wrong_since.items():
            if now - since > FENCE_MAX_NS:
                what = "owns it but has no peer" if session_id in missing else "has lost it but still has a peer"
                self._world.violation("recipe", f"{session_id}: since {since}, {process.name} {what}")

    def unserved(self) -> Iterator[str]:
        """Describe the peers that are wrong, assuming that the cluster is idle."""
        process = self._process
        may_own = self._world.is_member(process.machine) and not process.core.is_witness
        records = process.core.replica.machine.sessions.values() if may_own else ()
        sessions = [to_session(record) for record in sorted(records) if record.owner == process.node_id]
        bound = {session.session_id: session.binding.remote for session in sessions if session.binding is not None}
        for session_id in sorted(bound.keys() | self.peers.keys()):
            wanted, peer, owns = bound.get(session_id), self.peers.get(session_id), process.node.owns(session_id)
            if peer != wanted or not owns:
                yield f"{session_id} at {process.name}: bound to {wanted}, peer {peer}, owns() is {owns}"


class RecipeLoad(SimLoad):
    """The usual callers, on nodes whose programs follow the recipe."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._programs: dict[Process, RecipeProgram] = {}
        self._poll()

    def started(self, process: Process) -> None:
        super().started(process)
        self._programs[process] = RecipeProgram(self, process)
        if process.machine.lives == 1:
            process.loop.run(process.loop.create_task, self._bring_resident(process))

    async def _bring_resident(self, process: Process) -> None:
        name = f"resident-{process.node_id}"
        rng = Random(f"{name}:{self.plan.seed}")
        for _ in range(RESIDENT_TRIES):
            await asyncio.sleep(0.5)
            if process.has_lease:
                node, binding = self.noted(process, rng), self.new_binding(rng)
                with suppress(RaftstoreError):
                    self.bound(process, await node.create(name, binding=binding, ttl_ms=RESIDENT_TTL_MS, policy="deny"))
                    return

    def bound(self, process: Process, session: Session) -> None:
        process.loop.create_task(self._programs[process].carry(session))

    def adopt(self, process: Process, session: Session) -> None:
        """Leave the session to the recipe."""
        self.world.reached["recipe"] += 1

    def _poll(self) -> None:
        self._programs = {process: one for process, one in self._programs.items() if not process.life.is_dead}
        for program in self._programs.values():
            program.poll()
        if not self.world.is_over:
            self.world.later(POLL_NS, self._poll)

    def unserved(self, table: Table) -> list[str]:
        return [wrong for process in self.world.serving() for wrong in self._programs[process].unserved()]
