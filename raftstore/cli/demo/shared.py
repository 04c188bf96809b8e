"""The demos of `strategy = "shared"`, in which all nodes decide together, and any of them may take over a session."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from functools import partial

from raftstore.cli.demo.scenes import GUESTS, PASSING_REASONS, Demo, Scene, answer_to, decision_on, outcome_of, timed
from raftstore.cli.demo.verdicts import (
    ACCEPTED,
    Call,
    Failover,
    Sample,
    judge_failover,
    judge_lease,
    judge_trails,
)
from raftstore.errors import Rejected
from raftstore.testing.processes import POLL_S
from raftstore.types import Reason, Session, SessionState

LEASE_TTL_MS = 2_000  # shorter than the default, so that the demo does not wait long for a failover
LEASE_MARGIN_MS = 300  # A lease is at least this old at the cut, so that its end can be seen before LEASE_TTL_MS.
SESSIONS = 60  # how many are created in the first scene
RACES = 20
TTL_MS = 700  # for the session that expires


class SharedDemo(Demo):
    """The demo with `partition_policy = "deny"`: the sessions of a lost owner wait for its return or for a failover."""

    def scenes(self) -> Sequence[Scene]:
        """Return the scenes in order."""
        first = self.create, self.race, self.migrate, self.partition
        return *first, self.kill_owner, self.expire, self.drain, self.audit

    async def create(self) -> None:
        """Create sessions on all nodes, and read them back from each."""
        leader = await self.cluster.leader()
        self.title("Sessions are created on all nodes")
        self.say(f"Three nodes are running, and {leader} is their leader.")
        node_ids = [*self.clients] * (SESSIONS // len(self.clients))
        creations = (self.created_at(node_id, f"session-{i}") for i, node_id in enumerate(node_ids))
        sessions, call = await timed(asyncio.gather(*creations))
        self.say(f"{len(sessions)} sessions were acknowledged within {call.took_ms:.0f} ms.")
        same: Counter[str] = Counter()
        for node_id, client in self.clients.items():
            seen = await asyncio.gather(*(outcome_of(client.get(session.session_id)) for session in sessions))
            same[node_id] = sum(found == session for found, session in zip(seen, sessions, strict=True))
        counts = ", ".join(f"{node_id} showed {count}" for node_id, count in same.items())
        is_right = set(same.values()) == {len(sessions)}
        self.note("Every node sees an acknowledged session.", is_right, f"of {len(sessions)} sessions, {counts}")

    async def race(self) -> None:
        """Send the same reattach to a session's owner and to another node concurrently."""
        self.title("Two nodes want to reattach the same session at the same time")
        promise = "When two nodes compete for a session, only the owner gets it. The other learns who the owner is."
        session = await self.attached("vpn-1", "racer")
        for race in range(1, RACES + 1):
            both = (outcome_of(self.reattach(node_id, session)) for node_id in ("vpn-1", "vpn-2"))
            won, lost = await asyncio.gather(*both)
            is_told = isinstance(lost, Rejected) and (lost.reason, lost.owner) == (Reason.OWNERSHIP_CONFLICT, "vpn-1")
            if isinstance(won, Rejected) or not is_told:
                first, second = (answer if isinstance(answer, Rejected) else ACCEPTED for answer in (won, lost))
                self.note(promise, False, f"attempt {race}: vpn-1 {first}; vpn-2 {second}")
                return
            session = won
        self.say(f"They try it {RACES} times.")
        self.say(f"vpn-1, its owner, is always accepted: version {session.state_version}, epoch {session.epoch}.")
        self.say("vpn-2 is always rejected with OWNERSHIP_CONFLICT, and learns that vpn-1 is the owner.")
        self.note(promise, True, f"in all {RACES} attempts")

    async def migrate(self) -> None:
        """Move a session from one node to another, and show its versions on the way."""
        self.title("A session moves from vpn-1 to vpn-2 in four steps")
        old = self.clients["vpn-1"]
        new = self.clients["vpn-2"]
        session = await self.attached("vpn-1", "traveller")
        name = session.session_id
        moved = await old.migrate(name, expected_version=session.state_version, to="vpn-2")
        old_owns = await old.owns(name)
        look = partial(new.get, name)
        waits = await self.until(look, "vpn-2 resumes the session", lambda seen: seen.state is SessionState.RECOVERING)
        bound = await self.reattach("vpn-2", waits)
        new_owns = await new.owns(name, bound.epoch)

        first, transferred, resumed, last = (seen.state_version for seen in (session, moved, waits, bound))
        self.say(f"freeze and transfer   version {first} -> {transferred}   owner {moved.owner}, epoch {moved.epoch}")
        self.say(f"resume                version {transferred} -> {resumed}   the client may reconnect")
        self.say(f"reattach              version {resumed} -> {last}   the client is back")
        is_counted = (transferred, resumed, last) == (first + 2, first + 3, first + 4)
        self.note(
            "The four steps of a move add 4 to the version, and 1 to the epoch.",
            is_counted and (bound.owner, bound.epoch) == ("vpn-2", session.epoch + 1),
            f"version {first} to {last}, epoch {session.epoch} to {bound.epoch}",
        )
        promise = "After a move, only the new owner answers as the owner."
        if old_owns:
            self.note(promise, False, "vpn-1 still did")
        elif new_owns:
            self.note(promise, True, "vpn-2 did, and vpn-1 did not")
        else:  # A node that has stalled drops its sessions.
            self.note(promise, None, "neither node did")

    async def partition(self) -> None:
        """Partition a node from the others, and show when it stops answering as the owner of its session."""
        self.title("vpn-3 is partitioned from the other nodes")
        session = await self.attached("vpn-3", "islander")
        if await self._lease_ms("vpn-3") > LEASE_TTL_MS - LEASE_MARGIN_MS:
            await asyncio.sleep(LEASE_MARGIN_MS / 1000)
        async with self._partitioned("vpn-3") as cut:
            self.say("Its connections to the others are cut. Its client tries to reattach there.")
            status = self.clients["vpn-3"].status
            await self.until(status, "vpn-3 notices that it has no majority", lambda found: not found["quorum"])
            early, early_call = await timed(answer_to(self.reattach("vpn-3", session, timeout_ms=1_000)))
            self.say(f"vpn-3 answers {early} after {early_call.took_ms:.1f} ms.")
            lease = judge_lease(await self._sample_until_it_stops(session, cut), LEASE_TTL_MS)
            self.promises.append(lease)
            self.say(f"A lease lasts {LEASE_TTL_MS} ms, and vpn-3 may serve its clients until its own has expired.")
            self.say(f"When polled, {lease.evidence}.")
            late, late_call = await timed(answer_to(self.reattach("vpn-3", session, timeout_ms=1_000)))

        promise = "A node without a majority refuses changes."
        evidence = f"{early} in {early_call.took_ms:.1f} ms, and later {late} in {late_call.took_ms:.1f} ms"
        if not {early, late} <= PASSING_REASONS:
            self.note(promise, False, evidence)
            return
        self.note(promise, True if early == late == Reason.NO_QUORUM else None, evidence)
        await self._check_that_nothing_changed(session)

    @contextlib.asynccontextmanager
    async def _partitioned(self, node_id: str) -> AsyncIterator[Call]:
        """Cut a node off for the duration of the block, which gets the time of the cut."""
        client = self.clients[node_id]
        try:
            _, cut = await timed(client.isolate([other for other in self.clients if other != node_id]))
            yield cut
        finally:
            await client.isolate([])
        await self.cluster.wait_ready(node_id)

    async def _lease_ms(self, node_id: str) -> int:
        """Return how much of its lease a node says it has left."""
        return (await self.clients[node_id].status())["lease_remaining_ms"]

    async def _sample_until_it_stops(self, session: Session, cut: Call) -> list[Sample]:
        """Poll the owner until it no longer owns the session, and return its answers."""
        samples = []

        async def has_stopped() -> bool:
            owns, call = await timed(self.clients[session.owner].owns(session.session_id))
            samples.append(Sample(call.since(cut), owns, await self._lease_ms(session.owner)))
            return not owns

        await self.until(has_stopped, f"owns() becomes false on {session.owner}")
        return samples

    async def _check_that_nothing_changed(self, session: Session) -> None:
        """Show that the reattaches that vpn-3 refused during the partition have had no effect."""
        promise = "Requests that were refused in a partition have no effect when it heals."
        seen = [await self.read(node_id, session.session_id) for node_id in self.clients]
        same = seen.count(session)
        events = len(await self.events_of("vpn-1", session.session_id))
        self.say(f"vpn-3 is reconnected. {same} of {len(seen)} nodes show the session as it was before the cut.")
        evidence = f"unchanged on {same} of {len(seen)} nodes; audit events: {events}"
        if same != len(seen) or events != 1:
            self.note(promise, False, evidence)
            return
        again = await self.reattach("vpn-3", session)
        self.say(f"The client reattaches at vpn-3, which gives version {again.state_version}.")
        evidence += f"; next version: {again.state_version}"
        self.note(promise, again.state_version == session.state_version + 1, evidence)

    async def kill_owner(self) -> None:
        """Kill the owner of a session, and let another node take the session over as soon as the cluster allows it."""
        self.title("An owner is killed, and another node takes its session over")
        session = await self.attached("vpn-2", "orphan")
        name = session.session_id
        attempts = []

        async def take_over() -> bool:
            failover = self.clients["vpn-1"].failover
            work = failover(name, expected_version=session.state_version, binding=self.binding())
            answer, call = await timed(answer_to(work))
            attempts.append(Failover(call.since(report), answer))
            return answer == ACCEPTED

        lease_ms, report = await timed(self._lease_ms("vpn-2"))
        async with self.killed("vpn-2"):
            self.say(f"vpn-2, the owner of {name}, reports {lease_ms} ms of its lease left, and is killed.")
            await self.until(take_over, "a failover is accepted")
            self.promises.append(judge_failover(attempts, lease_ms))
            refused = sum(attempt.answer == Reason.OWNER_STILL_LIVE for attempt in attempts)
            self.say(f"vpn-1 tries a failover, and is refused {refused} times with OWNER_STILL_LIVE.")
            self.say(f"It is accepted {attempts[-1].since_report.least_ms} ms after that report.")
            taken = await self.read("vpn-1", name)
            self.say(f"Now {taken.owner} is the owner, with epoch {taken.epoch}.")
            self.note(
                "A failover adds 1 to the epoch.",
                (taken.owner, taken.epoch) == ("vpn-1", session.epoch + 1),
                f"{session.owner} had epoch {session.epoch}, and {taken.owner} has {taken.epoch}",
            )
        self.say("vpn-2 has restarted, and reports that it is ready.")

    async def expire(self) -> None:
        """Let a session's TTL expire by the demo's own clock, and try to use the session again."""
        self.title("A session expires")
        promise = "An expired session cannot be used, or recreated by mistake."
        owner = self.clients["vpn-1"]
        term = (await owner.status())["term"]
        session = await self.attached("vpn-1", "mayfly", ttl_ms=TTL_MS)
        name = session.session_id
        await asyncio.sleep(TTL_MS / 1000 + POLL_S)
        owns = await owner.owns(name)
        answer = await decision_on(self.reattach("vpn-1", session))
        self.say(f"Its TTL of {TTL_MS} ms has passed. A reattach: {answer}.")
        if owns or answer not in (Reason.SESSION_EXPIRED, Reason.SESSION_TERMINATED):
            # A TTL runs in cluster time, which may fall behind during an election.
            had_election = (await owner.status())["term"] != term
            self.note(promise, None if had_election else False, f"after its TTL, owns() was {owns}; reattach: {answer}")
            return
        tombstone = await self._ended(name)
        again = await decision_on(self.clients["vpn-3"].create(name, binding=self.binding()))
        self.say(f"The cluster ends the session ({tombstone.reason}). A new one with the same id: {again}.")
        self.note(promise, again == Reason.SESSION_TERMINATED, f"{answer}, then {again}")

    async def _ended(self, session_id: str) -> Session:
        """Wait until vpn-1 sees that the session has ended, and return it."""
        look = partial(self.clients["vpn-1"].get, session_id)
        return await self.until(look, f"{session_id} ends", lambda seen: seen.state is SessionState.TERMINATED)

    async def drain(self) -> None:
        """Drain a node, as an operator would before maintenance."""
        self.title("vpn-3 is drained for maintenance")
        drained = self.clients["vpn-3"]
        if self.is_repeating:
            await drained.undrain()
        for i in range(GUESTS):
            await self.attached("vpn-3", f"guest-{i}")
        before = await self._count_sessions_of("vpn-3")
        await self.operate("drain", "--node", "vpn-3")
        admitted = sum(row["sessions"] for row in (await drained.status())["nodes"] if row["node"] == "vpn-3")
        left = max(admitted, await self._count_sessions_of("vpn-3"))
        answer = await decision_on(self.created_at("vpn-3", "late-guest"))
        self.say(f"vpn-3 had {before} sessions, and has {left} now. A new session there: {answer}.")
        self.note(
            "A drained node has no sessions and takes no new ones.",
            left == 0 and answer == Reason.NODE_DRAINING,
            f"{left} of {before} sessions are left, and the answer was {answer}",
        )

    async def _count_sessions_of(self, node_id: str) -> int:
        """Return how many of the demo's living sessions this node owns, according to vpn-1."""
        sessions = await self._read_all("vpn-1")
        return sum(seen.owner == node_id and seen.state is not SessionState.TERMINATED for seen in sessions)

    async def _read_all(self, node_id: str) -> list[Session]:
        """Return the current state of all sessions that the demo has created."""
        return await asyncio.gather(*(self.read(node_id, session_id) for session_id in self.first_versions))

    async def audit(self) -> None:
        """Compare the audit trails with the sessions' versions, and then with each other as an operator would."""
        self.title("The audit trails are compared with the sessions, and with each other")
        versions = {
            session.session_id: range(self.first_versions[session.session_id], session.state_version + 1)
            for session in await self._read_all("vpn-1")
        }
        trails = {}
        for node_id in self.clients:
            await self._read_all(node_id)  # A linearizable read makes the node catch up.
            trails[node_id] = await self.trail_of(node_id)
        self.promises.append(judge_trails(versions, trails))

        result = (await self.operate("audit", "verify")).splitlines()[-1]
        is_right = result.startswith(f"{', '.join(self.clients)} agree on all events")
        self.note("The nodes' audit files agree where they overlap.", is_right, result)


class TerminateDemo(SharedDemo):
    """The demo with `partition_policy = "terminate"`: the sessions of a lost owner are terminated."""

    def scenes(self) -> Sequence[Scene]:
        """Return the only scene."""
        return (self.end_sessions,)

    async def end_sessions(self) -> None:
        """Kill a node that owns two sessions. One was created with the policy "deny", and the other ends."""
        self.title("An owner is killed, and the cluster ends its session")
        doomed = (await self.attached("vpn-2", "doomed")).session_id
        orphan = (await self.attached("vpn-2", "orphan", policy="deny")).session_id
        async with self.killed("vpn-2"):
            self.say(f"vpn-2 is killed. It owns {doomed}, and {orphan}, which was created with the policy deny.")
            ended = await self._ended(doomed)
            self.say(f"The other nodes end {doomed} ({ended.reason}).")

        waits = await self.read("vpn-1", orphan)
        self.say(f"vpn-2 is restarted. {orphan} is {waits.state.name}.")
        evidence = f"{orphan} (deny) is {waits.state.name}, and {doomed} ended with {ended.reason}"
        is_right = waits.state is not SessionState.TERMINATED and ended.reason == "OWNER_LOST"
        self.note("A single session can override the cluster's policy.", is_right, evidence)

        seen = [await self.read(node_id, doomed) for node_id in self.clients]
        answer = await decision_on(self.reattach("vpn-2", ended))
        self.say(f"A reattach of {doomed} at vpn-2: {answer}.")
        self.note(
            "A terminated session stays terminated when its owner returns, and all nodes agree on why.",
            seen.count(ended) == len(seen) and answer == Reason.SESSION_TERMINATED,
            f"{seen.count(ended)} of {len(seen)} nodes say {ended.reason}; reattach: {answer}",
        )
