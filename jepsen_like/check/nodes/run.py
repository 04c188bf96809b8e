"""One check of the user's nodes from start to verdict: the processes, the clients, and waiting for service."""

import asyncio
import random
import time
from collections import Counter
from collections.abc import Coroutine, Mapping
from pathlib import Path
from typing import Any

from jepsen_like.check.journal import now_ns
from jepsen_like.check.nodes.client import ROUND_PAUSE_S, ProbedClient
from jepsen_like.check.nodes.cluster import NodeFaults, Nodes
from jepsen_like.check.nodes.commands import NodeSubject
from jepsen_like.check.nodes.probe import Probe
from jepsen_like.check.nodes.story import Broken
from jepsen_like.check.overdue import CHECK_WAIT_MAX_S, GRACE_S
from jepsen_like.check.user_code import CouldNotCheck
from jepsen_like.cluster.cluster import ClusterError
from raftstore import RaftstoreError
from raftstore.status import Status
from raftstore.testing.files import CONFIG_NAME

POLL_S = 0.1
# How often one wait of `check --reattach` sends a client back whose session was unbound without a cause.
RETURNS_MAX = 5
WHAT_A_NODE_MUST_DO = (
    "The command must run the node {node} of {config} with its API, and wait for the check's bootstrap. "
    "A script must start the node with `exec`, because the check identifies a node's links by its process."
)


class NodeCheck:
    """Runs in `directory`. The caller must call `close`, whatever happens."""

    def __init__(self, subject: NodeSubject, directory: Path, seed: int) -> None:
        self.subject = subject
        self.began_ns = now_ns()
        self.nodes = Nodes(subject, directory)
        self.faults = NodeFaults(self.nodes)
        self.clients: list[ProbedClient] = []  # including terminated ones
        self.living: list[ProbedClient] = []
        self.asleep: set[str] = set()  # nodes that get no packets, because they are paused or about to be
        self.attaches = 0
        self.stale_pings = 0  # those seen waiting at a paused process that had lost their session
        self._rng = random.Random(f"{seed}:moves")
        self._first_login = asyncio.Lock()
        self._watches: dict[ProbedClient, asyncio.Task[None]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._failure: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def seconds(self, at_ns: int | None = None) -> float:
        """Return this time, or the current one, in seconds since the check began."""
        return ((now_ns() if at_ns is None else at_ns) - self.began_ns) / 1e9

    @property
    def was_served(self) -> bool:
        return any(client.story.served for client in self.clients)

    # --- the beginning and the end ------------------------------------------------------------------------------------
    async def run(self, schedule: Coroutine[Any, Any, None]) -> None:
        """Run the schedule. Raises Broken or CouldNotCheck as soon as any task does."""
        await asyncio.wait((self.spawn(schedule), self._failure), return_when=asyncio.FIRST_COMPLETED)
        if self._failure.done():
            self._failure.result()

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        def ended(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            problem = None if task.cancelled() else task.exception()
            if problem is not None and not self._failure.done():
                self._failure.set_exception(problem)

        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(ended)
        return task

    async def start(self) -> None:
        """Start three nodes, and wait until they are ready."""
        try:
            await self.nodes.launch()
        except RaftstoreError as problem:
            raise CouldNotCheck(f"could not set up the cluster: {problem}") from None
        self.spawn(self._watch_processes())
        try:
            await self.nodes.begin()
            await self.nodes.wait_ready(self.nodes.node_ids)
        except ClusterError as problem:
            self._check_processes()
            raise CouldNotCheck(f"the nodes did not start. {WHAT_A_NODE_MUST_DO}\n{str(problem).strip()}") from None

    async def close(self) -> None:
        """Stop all processes."""
        self._failure.cancel()
        for task in self._tasks:
            task.cancel()
        self.faults.close()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for client in self._watches:
            await client.probe.close()
        await self.nodes.close()

    async def _watch_processes(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            self._check_processes()

    def _check_processes(self) -> None:
        for node in self.nodes.node_ids:
            if node not in self.faults.down and not self.nodes.is_running(node):
                said = self.nodes.log_end(node).strip()
                last_words = f"Its log ends with:\n{said}" if said else "It printed nothing."
                raise CouldNotCheck(f"the process of {node} exited unexpectedly. {last_words}")

    # --- clients ------------------------------------------------------------------------------------------------------
    def awake(self) -> list[str]:
        return [node for node in self.nodes.node_ids if node not in self.asleep | self.faults.down]

    async def add(self) -> None:
        """Start another client, which logs in at any node."""
        number = len(self.clients) + 1
        name = f"client-{number}"
        directory = self.nodes.directory
        command = self.subject.probe.filled(config=directory / CONFIG_NAME, client=name, number=number)
        probe = await Probe.start(name, command, directory / f"{name}.log")
        client = ProbedClient(name, probe, self.nodes, self.awake, self.subject)
        self.clients.append(client)
        self.living.append(client)
        self._watches[client] = self.spawn(client.watch())
        self.roam(client)

    def roam(self, client: ProbedClient, to: str | None = None) -> None:
        """Attach a client at this node, or at a random one. Like a real client, it retries until it succeeds."""

        async def keep_trying() -> None:
            while not await self._attach(client, to):  # noqa: ASYNC110 - a retry loop
                await asyncio.sleep(ROUND_PAUSE_S)
            self._check_session_is_unique(client)
            client.is_attaching = False
            self.attaches += 1

        if not client.is_attaching:
            client.is_attaching = True
            self.spawn(keep_trying())

    async def _attach(self, client: ProbedClient, to: str | None) -> bool:
        """Try once. The clients take turns until one of them has a session.

        Of overlapping logins as one user, only the last may get an answer. It takes two to show a shared session.
        """

        async def attempt() -> bool:
            return await client.attach(to or self._rng.choice(self.awake()))

        async with self._first_login:
            if not any(other.session_id for other in self.clients):
                return await attempt()
        return await attempt()

    def _check_session_is_unique(self, client: ProbedClient) -> None:
        """Clients that share a session would take it from each other, and a correct node would fail the check."""
        for other in self.living:
            if other is not client and other.session_id == client.session_id:
                raise CouldNotCheck(
                    f"the probes of {other.name} and {client.name} both have the session {client.session_id!r}. "
                    "Make each one log in as a different user, with {client} or {number} in the --probe command."
                )

    async def see_off(self, client: ProbedClient) -> None:
        """Have a client try each node with a session that no node may serve any more. Then stop its probe."""
        for node in self.nodes.node_ids:
            await self._wait_until_over(client)
            await client.attach(node)
            await client.ask_all()
        watch = self._watches[client]
        watch.cancel()
        await asyncio.wait([watch])
        await client.finish()
        await client.probe.close()
        del self._watches[client]

    async def _wait_until_over(self, client: ProbedClient) -> None:
        """Wait until no node may serve the client, and ping each one. If it has logged in again, end that life too."""
        try:
            await asyncio.wait_for(client.end(), CHECK_WAIT_MAX_S)
        except TimeoutError:
            raise CouldNotCheck(f"could not end the session of {client.name}") from None
        while not client.story.is_over(now_ns()):  # noqa: ASYNC110 - The clock sends no event.
            await asyncio.sleep(POLL_S)
        await client.ask_all()

    # --- waiting ------------------------------------------------------------------------------------------------------
    async def settle(self) -> None:
        """Wait until all nodes are ready, and each live client is served.

        The timeout counts polls rather than seconds, and only while all nodes are ready, so a busy machine gets more
        time. It begins anew when a client is sent back.
        """
        since_ns = now_ns()
        lease_s = self.nodes.lease_ms / 1_000
        deadline = time.monotonic() + CHECK_WAIT_MAX_S + 4 * lease_s
        healthy_polls = 0
        returns: Counter[ProbedClient] = Counter()
        while time.monotonic() < deadline:
            await asyncio.sleep(POLL_S)
            ready = await self._ready_nodes()
            if len(ready) < len(self.nodes.node_ids):
                healthy_polls = 0
                continue
            waiting = [client for client in self.living if client.is_attaching or not client.is_served(since_ns)]
            if not waiting:
                return
            healthy_polls += 1
            for client in waiting:
                if self._send_back(client, ready, returns):
                    healthy_polls = 0
            if healthy_polls * POLL_S > GRACE_S + 2 * lease_s:
                await self._convict_unless_served(waiting[0], since_ns)
        ready = await self._ready_nodes()
        unready = ", ".join(node for node in self.nodes.node_ids if node not in ready) or "some nodes"
        raise CouldNotCheck(f"{unready} did not stay ready. The machine may be too busy; otherwise, see the logs.")

    async def _ready_nodes(self) -> dict[str, Status]:
        statuses = {node: await self.nodes.status(node) for node in self.nodes.node_ids}
        return {node: status for node, status in statuses.items() if status is not None and status["ready"]}

    def _send_back(self, client: ProbedClient, statuses: Mapping[str, Status], returns: Counter[ProbedClient]) -> bool:
        """With `--reattach`, let a client reattach if it has lost its binding. Return whether it does.

        A stall of the machine ends handles like a planned fault. Only the cluster's word counts, because a second try
        would hide a server that fails to serve some of the bindings that it has. A worker's stall shows only as a
        detached session, and so does a server that closes its handles by mistake. So those returns are limited.
        """
        if not self.subject.clients_reattach or client.is_attaching:
            return False
        if not client.was_fenced(statuses):
            if returns[client] == RETURNS_MAX or not client.was_unbound():
                return False
            returns[client] += 1
        self.roam(client)
        return True

    async def _convict_unless_served(self, client: ProbedClient, since_ns: int) -> None:
        await client.ask_all()  # A slow probe gets its turn, and one that hangs is reported as such.
        if client.is_served(since_ns) and not client.is_attaching:
            return
        if self.was_served:
            raise Broken(client.story.unserved(now_ns(), is_attaching=client.is_attaching))
        question = "ping" if client.session_id else "attach"
        raise CouldNotCheck(
            f"no client was ever served. The probe answered every `{question}` with no, although all nodes are "
            "ready. Does each node listen on its public_address, which is also the placeholder {address}?"
        )
