"""The base class for demos, and the scenes with three nodes.

Each scene acts out with real processes what a client, an operator or a fault would do, and narrates it. It then records
whether a promise was kept, judging only by the nodes' answers. Throughout, a watcher asks every node which sessions it
owns, and checks that no session has two owners.

With `strategy = "shared"`, all nodes decide together, and any of them may take over a session. With "sticky", each node
alone decides about the sessions that it created.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeVar

from raftstore.client import NoAnswer, Unreachable
from raftstore.errors import OutcomeUnknown, RaftstoreError, Rejected, Unavailable
from raftstore.system.programs import CommandError, run
from raftstore.testing.processes import POLL_S, LocalProcesses
from raftstore.testing.waiting import until
from raftstore.types import Binding, Reason, Session, SessionState

LEASE_TTL_MS = 2_000  # shorter than the default, so that the demo does not wait long for a failover
WAIT_S = 15.0  # how long a scene waits for anything before the demo gives up
SESSIONS = 60  # how many are created in the first scene
RACES = 20
GUESTS = 5  # sessions on the drained node, and on each sticky node
TTL_MS = 700  # for the session that expires
TRANSIENT_ERRORS = (Unreachable, NoAnswer, Unavailable)  # A waiting scene retries after these.

Scene = Callable[[], Awaitable[None]]
Printer = Callable[[str], None]  # prints one line
T = TypeVar("T")


class DemoFailed(RaftstoreError):  # noqa: N818 - says what happened
    """The demo could not continue. The message says what it was waiting for."""


class Promise(NamedTuple):
    """A promise, whether it was kept, and what the demo saw. Each becomes a row in the final table."""

    text: str
    kept: bool
    evidence: str


class Watcher:
    """Polls all nodes for the owners of the watched sessions, for as long as the demo runs.

    The nodes are asked in turn, so two may say yes because the session moved in between. The watcher therefore asks the
    first one again. If it still says yes with the same epoch, it was the owner throughout, and there were two owners at
    the time of the second answer. `overlaps` lists these cases.
    """

    def __init__(self, cluster: LocalProcesses) -> None:
        self._cluster = cluster
        self.sessions: list[str] = []
        self.checks = 0
        self.overlaps: list[str] = []

    async def run(self) -> None:
        """Poll until this task is cancelled."""
        while True:
            for session_id in list(self.sessions):
                await self.look(session_id)
            await asyncio.sleep(POLL_S)

    async def look(self, session_id: str) -> None:
        """Ask all nodes once who owns this session."""
        epochs = {node_id: await self._owned_epoch(node_id, session_id) for node_id in self._cluster.running()}
        owners = [(node_id, epoch) for node_id, epoch in epochs.items() if epoch is not None]
        self.checks += 1
        if len(owners) > 1 and await self._owned_epoch(owners[0][0], session_id) == owners[0][1]:
            self.overlaps.append(f"{session_id}: {owners}")

    async def _owned_epoch(self, node_id: str, session_id: str) -> int | None:
        with contextlib.suppress(RaftstoreError):
            return await self._cluster.clients[node_id].owned_epoch(session_id)
        return None


class Demo(ABC):
    """Plays the scenes of a demo in order. Subclasses define the scenes."""

    def __init__(self, cluster: LocalProcesses, say: Printer, title: Printer) -> None:
        self.cluster = cluster
        self.clients = cluster.clients
        self.say = say
        self.title = title
        self.promises: list[Promise] = []
        self.watcher = Watcher(cluster)
        self._ports = 40_000

    @abstractmethod
    def scenes(self) -> Sequence[Scene]:
        """Return the scenes in order."""

    async def run(self) -> list[Promise]:
        """Play all scenes and return what was promised.

        If a scene fails, the demo stops, and that counts as a broken promise.
        """
        watching = asyncio.create_task(self.watcher.run())
        try:
            for scene in self.scenes():
                await scene()
        except RaftstoreError as problem:
            self.note("The demo runs to completion.", False, str(problem))
        finally:
            watching.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await watching
        checks = self.watcher.checks
        overlaps = self.watcher.overlaps
        evidence = "; ".join([f"all nodes were asked {checks} times", *overlaps])
        self.note("No session ever has two owners.", checks > 0 and not overlaps, evidence)
        return self.promises

    # --- what the scenes use --------------------------------------------------------------------------------------
    def note(self, promise: str, kept: bool, evidence: str) -> None:
        """Record whether a promise was kept, and the evidence."""
        self.promises.append(Promise(promise, kept, evidence))

    def binding(self) -> Binding:
        """Return the transport of a newly connected client. Each call returns a new one."""
        self._ports += 1
        return Binding(f"t{self._ports}", "udp", f"198.51.100.7:{self._ports}")

    async def until(self, ask: Callable[[], Awaitable[T]], what: str, holds: Callable[[T], object] = bool) -> T:
        """Poll until the answer satisfies `holds`, and return it. Raises DemoFailed after WAIT_S."""

        async def fitting_answers() -> list[T]:
            answer = await ask()
            return [answer] if holds(answer) else []

        [answer] = await until(
            fitting_answers, f"{what}.", within_s=WAIT_S, poll_s=POLL_S, forgiven=TRANSIENT_ERRORS, error=DemoFailed
        )
        return answer

    async def operate(self, *arguments: str) -> str:
        """Run a `raftstore` command as an operator would, and show and return its output.

        A command that is refused as unavailable, for example during an election, is repeated for up to WAIT_S.
        """
        command = sys.executable, "-m", "raftstore", *arguments, "--config", f"{self.cluster.directory}/cluster.conf"
        deadline_s = time.monotonic() + WAIT_S
        while True:
            try:
                output = await asyncio.to_thread(run, *command)
                break
            except CommandError as problem:
                if "raftstore: unavailable: " not in str(problem) or time.monotonic() > deadline_s:
                    raise
        for line in (f"$ raftstore {' '.join(arguments)}", *output.splitlines()):
            self.say(f"  {line}")
        return output

    async def attached(self, node_id: str, session_id: str, **settings: Any) -> Session:
        """Create a session on a node, and add it to the watcher. `settings` are passed to `create`."""
        create = partial(self.clients[node_id].create, session_id, binding=self.binding(), **settings)
        session = await self.until(create, f"{node_id} creates the session {session_id}")
        self.watcher.sessions.append(session_id)
        return session

    async def reattach(self, node_id: str, session: Session, timeout_ms: int | None = None) -> Session:
        """Ask a node to bind a session to a new transport."""
        name = session.session_id
        version = session.state_version
        return await self.clients[node_id].reattach(
            name, expected_version=version, binding=self.binding(), timeout_ms=timeout_ms
        )

    async def events_of(self, node_id: str, session_id: str) -> list[dict[str, Any]]:
        """Return this node's audit events for a session."""
        events = self.clients[node_id].events(after=0, follow=False)
        return [event async for event in events if event.get("session_id") == session_id]

    async def answer_to(self, work: Awaitable[Session]) -> str:
        """Return the reason why an operation was refused, or "accepted"."""
        try:
            await work
        except (Unavailable, OutcomeUnknown, Rejected) as refusal:
            return str(refusal.reason)
        return "accepted"


class SharedDemo(Demo):
    """The demo with `partition_policy = "deny"`: the sessions of a lost owner wait for its return or for a failover."""

    def scenes(self) -> Sequence[Scene]:
        """Return the scenes in order."""
        first = self.create, self.race, self.migrate, self.partition
        return *first, self.kill_owner, self.expire, self.drain, self.audit

    async def create(self) -> None:
        """Create sessions on all nodes, and read them back from one."""
        leader = await self.cluster.leader()
        self.title("Sessions are created, each on the node where its client arrived")
        self.say(f"Three nodes are running, and {leader} is their leader.")
        started = time.perf_counter()
        clients = [*self.clients.values()] * (SESSIONS // 3)
        created = (client.create(f"session-{i}", binding=self.binding()) for i, client in enumerate(clients))
        sessions = await asyncio.gather(*created)
        took_ms = (time.perf_counter() - started) * 1000
        self.say(
            f"{SESSIONS} sessions took {took_ms:.0f} ms. Each was on disk on a majority before it was acknowledged."
        )
        seen = await asyncio.gather(*(self.clients["vpn-3"].get(session.session_id) for session in sessions))
        evidence = f"vpn-3 showed {len(seen)} sessions as they had been created"
        self.note("Every node sees an acknowledged session.", seen == sessions, evidence)

    async def race(self) -> None:
        """Send the same reattach to a session's owner and to another node concurrently."""
        self.title("Two nodes want to reattach the same session at the same time")
        session = await self.attached("vpn-1", "racer")
        refusals = 0
        for _ in range(RACES):
            both = self.reattach("vpn-1", session), self.reattach("vpn-2", session)
            won, lost = await asyncio.gather(*both, return_exceptions=True)
            if not isinstance(won, Session) or not isinstance(lost, Rejected) or lost.owner != "vpn-1":
                break
            session = won
            refusals += lost.reason is Reason.OWNERSHIP_CONFLICT
        self.say(f"vpn-1, its owner, is accepted: version {session.state_version}, epoch {session.epoch}.")
        self.say("vpn-2 is rejected with OWNERSHIP_CONFLICT and learns that vpn-1 is the owner.")
        self.say(f"They try it {RACES} times, and vpn-2 is rejected {refusals} times.")
        promise = "When two nodes compete for a session, only the owner gets it. The other learns who the owner is."
        self.note(promise, refusals == RACES, f"{refusals} of {RACES} attempts")

    async def migrate(self) -> None:
        """Move a session from one node to another, and show its version after each step."""
        self.title("A session moves from vpn-1 to vpn-2 in four steps")
        old = self.clients["vpn-1"]
        new = self.clients["vpn-2"]
        session = await self.attached("vpn-1", "traveller")
        first = session.state_version
        moved = await old.migrate("traveller", expected_version=first, to="vpn-2")
        is_fenced = not await old.owns("traveller")
        look = partial(new.get, "traveller")
        waits = await self.until(look, "vpn-2 resumes the session", lambda seen: seen.state is SessionState.RECOVERING)
        bound = await self.reattach("vpn-2", waits)
        steps = [first, first + 1, moved.state_version, waits.state_version, bound.state_version]
        self.say(f"1 freeze     version {first} -> {steps[1]}   vpn-1 has stopped acting for the session")
        self.say(f"2 transfer   version {steps[1]} -> {steps[2]}   {moved.owner} is the owner now, epoch {moved.epoch}")
        self.say(f"3 resume     version {steps[2]} -> {steps[3]}   the client may reconnect")
        self.say(f"4 reattach   version {steps[3]} -> {steps[4]}   the client is back")
        is_right = (bound.owner, bound.epoch, steps[4]) == ("vpn-2", session.epoch + 1, first + 4)
        self.note(
            "Each step adds 1 to the version, and the change of owner adds 1 to the epoch.",
            is_right and is_fenced and await new.owns("traveller", bound.epoch),
            f"version {first} to {steps[4]}, epoch {session.epoch} to {bound.epoch}",
        )

    async def partition(self) -> None:
        """Partition a node from the others, and show when it stops acting for its sessions."""
        self.title("vpn-3 is partitioned from the other nodes")
        session = await self.attached("vpn-3", "islander")
        cut_off = self.clients["vpn-3"]
        await cut_off.isolate(["vpn-1", "vpn-2"])
        lease_ms = int((await cut_off.status())["lease_remaining_ms"])
        cut_s = time.perf_counter()
        self.say("Its connections to the others are cut. Its client tries to reattach there.")
        await self.until(cut_off.status, "vpn-3 notices that it has no majority", lambda status: not status["quorum"])
        first_ms, reason = await self._refused(session)
        self.say(f"vpn-3 refuses with {reason} after {first_ms:.1f} ms.")
        self.say(f"Its lease had {lease_ms} ms left at the cut, and it may serve its clients until then.")
        served_ms = int((await self._last_time_as_owner(cut_s) - cut_s) * 1000)
        self.say(f"It was last seen as the owner after {served_ms} ms, and has now stopped on its own.")
        late_ms, late_reason = await self._refused(session)
        is_right = reason == late_reason == Reason.NO_QUORUM
        evidence = f"NO_QUORUM in {first_ms:.1f} and {late_ms:.1f} ms"
        self.note("A node without a majority refuses changes immediately.", is_right, evidence)
        self.note(
            "A node stops acting for its sessions when its lease expires, even if no other node can reach it.",
            lease_ms > 0 and served_ms <= lease_ms,
            f"last seen as the owner after {served_ms} of its {lease_ms} ms",
        )
        await self.heal(session)

    async def _last_time_as_owner(self, cut_s: float) -> float:
        """Poll vpn-3 until it no longer owns the session. Return when the last question was sent that it affirmed."""
        affirmed_s = cut_s

        async def has_stopped() -> bool:
            nonlocal affirmed_s
            asked_s = time.perf_counter()
            if not await self.clients["vpn-3"].owns("islander"):
                return True
            affirmed_s = asked_s
            return False

        await self.until(has_stopped, "owns() becomes false on vpn-3")
        return affirmed_s

    async def _refused(self, session: Session) -> tuple[float, str]:
        """Try a reattach on vpn-3. Return how many milliseconds the refusal took, and the reason."""
        started = time.perf_counter()
        reason = await self.answer_to(self.reattach("vpn-3", session, timeout_ms=1_000))
        return (time.perf_counter() - started) * 1000, reason

    async def heal(self, session: Session) -> None:
        """Reconnect vpn-3, and show that the refused reattach changed nothing."""
        await self.clients["vpn-3"].isolate([])
        await self.cluster.wait_ready("vpn-3")
        seen = [await client.get("islander") for client in self.clients.values()]
        version = session.state_version
        events = await self.events_of("vpn-1", "islander")
        self.say(f"vpn-3 is reconnected. All nodes have version {seen[0].state_version} of the session.")
        again = await self.reattach("vpn-3", session)
        self.say(f"The client reattaches at vpn-3, which gives version {again.state_version}.")
        is_same = seen == [session] * len(seen) and len(events) == 1 and again.state_version == version + 1
        evidence = f"all nodes still had version {version}, and one audit event"
        self.note("A refused request never takes effect later.", is_same, evidence)

    async def kill_owner(self) -> None:
        """Kill the owner of a session, and let another node take the session over as soon as the cluster allows it."""
        self.title("An owner is killed, and another node takes its session over")
        session = await self.attached("vpn-2", "orphan")
        self.cluster.kill("vpn-2")
        killed_s = time.perf_counter()
        answers = []
        version = session.state_version
        self.say(f"vpn-2, the owner of {session.session_id}, is killed. vpn-1 tries a failover immediately.")
        successor = self.clients["vpn-1"]

        async def take_over() -> bool:
            failover = successor.failover("orphan", expected_version=version, binding=self.binding())
            answers.append(await self.answer_to(failover))
            return answers[-1] == "accepted"

        await self.until(take_over, "a failover is accepted")
        took_ms = (time.perf_counter() - killed_s) * 1000
        taken = await successor.get("orphan")
        refused = answers.count(Reason.OWNER_STILL_LIVE)
        self.say(f"It is refused {refused} times with OWNER_STILL_LIVE, and accepted after {took_ms:.0f} ms.")
        self.say(f"Now {taken.owner} is the owner, and the epoch has changed from {session.epoch} to {taken.epoch}.")
        self.note(
            "No node takes over a session before its dead owner's lease has expired.",
            refused > 0 and taken.epoch == session.epoch + 1,
            f"{refused} attempts were refused, and one was accepted {took_ms:.0f} ms after the kill",
        )
        self.cluster.start("vpn-2")
        await self.cluster.wait_ready("vpn-2")
        self.say("vpn-2 has restarted and caught up.")

    async def expire(self) -> None:
        """Let a session's TTL expire, and try to use the session again."""
        self.title("A session expires")
        session = await self.attached("vpn-1", "mayfly", ttl_ms=TTL_MS)
        owns = partial(self.clients["vpn-1"].owns, "mayfly")
        await self.until(owns, "owns() becomes false when the TTL expires", lambda answer: not answer)
        reason = await self.answer_to(self.reattach("vpn-1", session))
        tombstone = await self._ended("mayfly")
        again = await self.answer_to(self.clients["vpn-3"].create("mayfly", binding=self.binding()))
        self.say(f"Its TTL of {TTL_MS} ms has expired. A reattach is refused with {reason}.")
        self.say(f"The cluster ends the session ({tombstone.reason}). A new one with the same id: {again}.")
        self.note(
            "An expired session cannot be used, or recreated by mistake.",
            reason in (Reason.SESSION_EXPIRED, Reason.SESSION_TERMINATED) and again == Reason.SESSION_TERMINATED,
            f"{reason}, then {again}",
        )

    async def _ended(self, session_id: str) -> Session:
        """Wait until vpn-1 sees that the session has ended, and return it."""
        look = partial(self.clients["vpn-1"].get, session_id)
        return await self.until(look, f"{session_id} ends", lambda seen: seen.state is SessionState.TERMINATED)

    async def drain(self) -> None:
        """Drain a node, as an operator would before maintenance."""
        self.title("vpn-3 is drained for maintenance")
        for i in range(GUESTS):
            await self.attached("vpn-3", f"guest-{i}")
        await self.operate("drain", "--node", "vpn-3")
        drained = self.clients["vpn-3"]  # Ask the node itself, because the others may lag.
        left = sum(row["sessions"] for row in (await drained.status())["nodes"] if row["node"] == "vpn-3")
        refusal = await self.answer_to(drained.create("late-guest", binding=self.binding()))
        self.say(f"vpn-3 has {left} sessions now. A new session there is refused with {refusal}.")
        self.note(
            "A drained node has no sessions and takes no new ones.",
            left == 0 and refusal == Reason.NODE_DRAINING,
            f"{left} sessions are left, and the answer was {refusal}",
        )

    async def audit(self) -> None:
        """Compare the audit files of all nodes, as an operator would."""
        self.title("All nodes have written the same audit trail")
        result = (await self.operate("audit", "verify")).splitlines()[-1]
        promise = "Every change, and every one that the cluster refused, has the same audit event on all nodes."
        self.note(promise, "agree on all events" in result, result)


class TerminateDemo(SharedDemo):
    """The demo with `partition_policy = "terminate"`: the sessions of a lost owner are terminated."""

    def scenes(self) -> Sequence[Scene]:
        """Return the only scene."""
        return (self.end_sessions,)

    async def end_sessions(self) -> None:
        """Kill a node that owns two sessions. One was created with the policy "deny", and the other ends."""
        self.title("An owner is killed, and the cluster ends its session")
        await self.attached("vpn-2", "doomed")
        await self.attached("vpn-2", "orphan", policy="deny")
        self.cluster.kill("vpn-2")
        self.say("vpn-2 is killed. It owns doomed, and orphan, which was created with the policy deny.")
        ended = await self._ended("doomed")
        waits = await self.clients["vpn-1"].get("orphan")
        self.say(f"When its lease expires, the other nodes end doomed ({ended.reason}). orphan is {waits.state.name}.")
        evidence = f"orphan (deny) is {waits.state.name}, and doomed ended with {ended.reason}"
        is_right = waits.state is not SessionState.TERMINATED and ended.reason == "OWNER_LOST"
        self.note("A single session can override the cluster's policy.", is_right, evidence)

        self.cluster.start("vpn-2")
        await self.cluster.wait_ready("vpn-2")
        seen = [await client.get("doomed") for client in self.clients.values()]
        refusal = await self.answer_to(self.reattach("vpn-2", ended))
        self.say(f"vpn-2 is restarted. It refuses a reattach with {refusal}.")
        is_right = seen == [ended] * len(seen) and refusal == Reason.SESSION_TERMINATED
        evidence = f"{len(seen)} nodes say {ended.reason}, and a reattach is refused with {refusal}"
        self.note("A terminated session stays terminated, and all nodes agree on why.", is_right, evidence)


class StickyDemo(Demo):
    """The demo of `strategy = "sticky"`. Every node serves its own sessions, whatever happens to the others."""

    def scenes(self) -> Sequence[Scene]:
        """Return the only scene."""
        return (self.stay,)

    async def stay(self) -> None:
        """Ask the wrong nodes for sessions, then kill and restart a node."""
        self.title("A session's id identifies the node that owns it")
        nodes = self.cluster.node_ids
        clients = self.clients
        sessions = [await client.create(binding=self.binding()) for client in clients.values() for _ in range(GUESTS)]
        self.watcher.sessions += [session.session_id for session in sessions]
        lost = sessions[:GUESTS]
        others = sessions[GUESTS:]
        self.say(f"{nodes[0]} creates the session {lost[0].session_id} without asking another node.")
        wrong = dict(zip(nodes, [*nodes[1:], nodes[0]], strict=True))
        asked = (clients[wrong[session.owner]].get(session.session_id) for session in sessions)
        answers = await asyncio.gather(*asked, return_exceptions=True)
        self.say(f"{nodes[1]} is asked for it and answers:")
        self.say(f"  {answers[0]}")
        named = [(a.reason, a.owner) for a in answers if isinstance(a, Rejected)]
        is_right = named == [(Reason.OWNERSHIP_CONFLICT, session.owner) for session in sessions]
        evidence = f"{len(answers)} sessions were requested from the wrong node"
        self.note("Every other node names the right one.", is_right, evidence)

        self.cluster.kill(nodes[0])
        served = await asyncio.gather(*(self.reattach(session.owner, session) for session in others))
        self.say(f"{nodes[0]} is killed with kill -9. The other nodes reattach their {len(served)} sessions.")
        is_right = [s.state_version for s in served] == [s.state_version + 1 for s in others]
        evidence = f"{len(served)} of {len(others)} sessions of the other nodes were reattached"
        self.note("A dead node does not affect the others.", is_right, evidence)

        self.cluster.start(nodes[0])
        await self.cluster.wait_ready(nodes[0])
        back = [await clients[nodes[0]].get(session.session_id) for session in lost]
        self.say(f"{nodes[0]} is restarted and still has its sessions.")
        same = sum(map(_is_as_it_was, lost, back))
        evidence = f"{same} of {len(lost)} sessions are unchanged"
        self.note("When it comes back, its sessions do, too.", same == len(lost), evidence)


def _is_as_it_was(before: Session, after: Session) -> bool:
    """Return whether a session has survived the restart of its node.

    The new process releases the old one's binding, because the client's connection is gone. That adds one version.
    """
    released = after.reason == "OWNER_RESTARTED"
    return (after.epoch, after.state_version) == (before.epoch, before.state_version + released)
