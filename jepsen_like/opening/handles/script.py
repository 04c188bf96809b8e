"""One take of a scene: its faults, and the two ways in which it judges.

Most rules hold however slow the machine is, and `require` judges those. Others hold only while no lease lapses: a node
does not wait for the release of a worker that has missed its deadline, for example. `expect` judges those. Before it
accuses, it looks at each server's *canary*, a handle that nothing but a lapse may end. If one has lapsed, or there was
an election, the take has missed. So the cluster's own claims can cause another take, but never a pass.
"""

import functools
import itertools
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, nullcontext

from jepsen_like.cluster.cluster import STOP_WAIT_S
from jepsen_like.opening.handles.servers import Handle, Server
from jepsen_like.opening.handles.stage import LEASE_S, NODES, Stage
from jepsen_like.opening.scenes import Missed, Scene, Take, Turn, together
from jepsen_like.rules.rule import Rule

# A graceful stop or a drain ends canaries too. So one that may have outlasted a worker's deadline can hide a lapse.
QUICK_STOP_S = 1.0
LONG_PAUSE_S = LEASE_S + 0.5  # By then the other nodes have served the clients that asked them.


class Script:
    """What a scene acts through. Use `begin`."""

    def __init__(self, stage: Stage, take: Take) -> None:
        self.stage = stage
        self.take = take
        self._canaries = dict(stage.canaries)
        self._running = set(NODES)  # the nodes without a fault
        self._term = 0
        self._excuse = ""

    @classmethod
    async def begin(cls, stage: Stage, take: Take) -> Script:
        """Return the script of a new take."""
        script = cls(stage, take)
        script._term = await script._highest_term()
        return script

    # --- verdicts -----------------------------------------------------------------------------------------------------
    def require(self, rule: Rule, holds: bool, otherwise: str, about: str) -> None:
        """Judge a rule that holds on any machine. `about` is the id of the session."""
        self.take.judge(rule, holds, f"{about}: {otherwise}", about)

    async def expect(self, rule: Rule, holds: bool, otherwise: str, about: str) -> None:
        """Judge a rule that a lapsed lease or an election suspends."""
        if not holds and (excuse := await self._find_excuse()):
            raise Missed(excuse)
        self.require(rule, holds, otherwise, about)

    async def _find_excuse(self) -> str:
        if lapse := await self._find_lapse():
            return lapse
        return "there was an election" if await self._highest_term() != self._term else self._excuse

    async def _find_lapse(self) -> str:
        for server, canary in list(self._canaries.items()):
            if (await canary.look()).has_lapsed:
                return f"the lease or the deadline of {server} has lapsed"
        return ""

    async def _highest_term(self) -> int:
        terms = []
        for node in sorted(self._running):
            async with self.stage.nodes.client(node) as client:
                terms.append((await client.status())["term"])
        return max(terms)

    # --- faults of workers --------------------------------------------------------------------------------------------
    @asynccontextmanager
    async def own_worker(self, node: str, *options: str) -> AsyncIterator[Server]:
        """Run a worker that no other scene uses."""
        worker = self.stage.start_worker(node, *options)
        try:
            self._canaries[worker] = await self.stage.new_canary(worker)
            yield worker
        finally:
            self._canaries.pop(worker, None)
            worker.kill()

    def another_server(self, node: str) -> AbstractAsyncContextManager[Server]:
        """Run one more worker with an `on_release`. An embedded node gives its only host."""
        if self.stage.is_embedded(node):
            return nullcontext(self.stage.server_at(node))
        return self.own_worker(node, "on_release")

    async def pause_worker(self, worker: Server) -> None:
        """Pause one of the scene's own workers, until something is asked of it."""
        del self._canaries[worker]
        await worker.pause()
        self.take.step(f"{worker} is paused, until the next look at one of its handles")

    def kill_worker(self, worker: Server) -> None:
        """Kill one of the scene's own workers."""
        del self._canaries[worker]
        worker.kill()
        self.take.step(f"{worker} is killed")

    async def stop_worker(self, worker: Server) -> None:
        """Stop the host of one of the scene's own workers gracefully. Its process stays."""
        with self._ending_canaries(f"{worker} stops gracefully"):
            await worker.ask("stop")

    async def stop_busy_worker(self, worker: Server, handles: Sequence[Handle]) -> None:
        """Like `stop_worker`, but a long stop excuses nothing if the releases of these handles kept finishing."""
        began_s = time.monotonic()
        await worker.ask("stop")
        times_s = [began_s, time.monotonic()]
        self.take.step(f"{worker} stops gracefully", began_s=began_s)
        for handle in handles:
            if (released_s := (await handle.look()).released_s) is not None:
                times_s.append(released_s)
        longest_gap_s = max(later - earlier for earlier, later in itertools.pairwise(sorted(times_s)))
        if longest_gap_s > QUICK_STOP_S:
            self._excuse = f"no release of {worker} finished for {longest_gap_s:.1f} s"

    # --- faults of nodes ----------------------------------------------------------------------------------------------
    async def leader(self) -> str:
        """Return the node that leads."""
        return await self.stage.nodes.leader()

    async def follower(self) -> str:
        """Return a node that does not lead. It is never that of `third`, so its drain gives no notice."""
        leader = await self.leader()
        return next(node for node in NODES if node != leader)

    async def lead(self, node: str) -> None:
        """Make this node the leader, so that the loss of another causes no election."""
        if (leader := await self.leader()) != node:
            async with self.stage.nodes.client(leader) as api:
                await api.transfer_leadership(node)
            await self.stage.nodes.leader([node])
        self._term = await self._highest_term()

    @asynccontextmanager
    async def cut_off(self, node: str) -> AsyncIterator[float]:
        """Cut a node off from the others. Like the next two, this gives a time by which the fault had taken effect."""
        try:
            await self.stage.nodes.cut_off(node)
            yield self._lose(node, "is cut off")
        finally:
            await self.stage.nodes.heal(node)
            self.take.step(f"{node} is connected again")
        self._term = await self._highest_term()  # The election that the cut has caused excuses nothing from now on.

    @asynccontextmanager
    async def paused(self, node: str) -> AsyncIterator[float]:
        """Pause a node. An embedded one wakes for a look at its handles, but not before its lease has expired."""
        if self.stage.is_embedded(node):
            await self.stage.server_at(node).pause(LONG_PAUSE_S)
        else:
            self.stage.nodes.freeze(node)
        try:
            yield self._lose(node, "is paused")
        finally:
            self.stage.nodes.thaw(node)
            self.take.step(f"{node} runs again")

    def kill_and_restart(self, node: str) -> float:
        """Kill a node, and start its next process at once."""
        self.stage.nodes.kill(node)
        lost_s = self._lose(node, "is killed, and starts again")
        self.stage.start_node(node)
        return lost_s

    async def stop_node(self, node: str) -> None:
        """Stop a node gracefully. It starts again before the next take."""
        with self._ending_canaries(f"{node} stops gracefully"):
            await self._stop(node)

    async def stop_alone(self, nodes: Sequence[str]) -> None:
        """Cut these nodes off and stop them, and then wait until all serve again.

        Their stops and the elections excuse nothing, unless a lease or a deadline had lapsed before.
        """
        try:
            await together(*map(self.stage.nodes.cut_off, nodes))
        finally:
            self.take.step(f"{' and '.join(nodes)} are cut off, and stop gracefully")
            await together(*map(self._stop, nodes))
            self._canaries = {server: canary for server, canary in self._canaries.items() if server.node in nodes}
            self._excuse = await self._find_lapse()
            self._canaries = {}
            await self.stage.settle()
        self.take.step("all nodes serve again")
        self._running = set(NODES)
        self._term = await self._highest_term()

    async def _stop(self, node: str) -> None:
        self.stage.stopped.add(node)
        if self.stage.is_embedded(node):
            await self.stage.server_at(node).ask("stop")
        else:
            self.stage.nodes.processes[node].terminate()
            await self.stage.nodes.wait_ended(node, STOP_WAIT_S)
        self._running.discard(node)

    async def drain(self, node: str) -> None:
        """Drain a node. It takes sessions again before the next take."""
        with self._ending_canaries(f"{node} is drained"):
            await self.drain_busy_node(node)

    async def drain_busy_node(self, node: str) -> None:
        """Like `drain`, but a long drain excuses nothing."""
        self.stage.drained.add(node)
        async with self.stage.nodes.client(node) as api:
            while (await api.drain())["running"]:  # Each call waits for a while.
                pass

    def _lose(self, node: str, how: str) -> float:
        self._running.remove(node)
        self._canaries = {server: canary for server, canary in self._canaries.items() if server.node != node}
        self.take.step(f"{node} {how}")
        return time.monotonic()

    @contextmanager
    def _ending_canaries(self, text: str) -> Iterator[None]:
        began_s = time.monotonic()
        yield
        self.take.step(text, began_s=began_s)
        if time.monotonic() - began_s > QUICK_STOP_S:
            self._excuse = f"this took too long: {text}"


Play = Callable[[Script], Awaitable[None]]


def scene(*rules: Rule, turn: Turn = Turn.SHARED) -> Callable[[Play], Scene[Stage]]:
    """Turn a function into the scene that exists for these rules."""

    def decorate(play: Play) -> Scene[Stage]:
        @functools.wraps(play)
        async def with_script(stage: Stage, take: Take) -> None:
            await play(await Script.begin(stage, take))

        return Scene(with_script, rules, turn=turn)

    return decorate
