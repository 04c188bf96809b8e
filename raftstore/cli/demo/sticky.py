"""The demo of `strategy = "sticky"`, in which each node alone decides about the sessions that it created."""

import asyncio
from collections.abc import Sequence

from raftstore.cli.demo.scenes import GUESTS, Demo, Scene, outcome_of
from raftstore.errors import Rejected
from raftstore.types import Reason, Session, SessionState


class StickyDemo(Demo):
    """Every node serves its own sessions, whatever happens to the others."""

    def scenes(self) -> Sequence[Scene]:
        """Return the only scene."""
        return (self.stay,)

    async def stay(self) -> None:
        """Ask the wrong nodes for sessions, then kill and restart a node."""
        self.title("A session's id identifies the node that owns it")
        clients = self.clients.values()
        sessions = [await client.create(binding=self.binding()) for client in clients for _ in range(GUESTS)]
        self.watcher.sessions += [session.session_id for session in sessions]
        lost = sessions[:GUESTS]
        victim = lost[0].owner
        self.say(f"{victim} creates the session {lost[0].session_id}.")
        await self._ask_the_wrong_nodes(sessions)

        async with self.killed(victim):
            self.say(f"{victim} is killed with kill -9.")
            await self._reattach_all(sessions[GUESTS:])

        back = [await outcome_of(self.clients[victim].get(session.session_id)) for session in lost]
        survivors = sum(map(_has_survived, lost, back, strict=True))
        self.say(f"{victim} is restarted, and still has {survivors} of its {len(lost)} sessions.")
        evidence = f"{survivors} of {len(lost)} sessions have the expected owner, epoch and version"
        self.note("When it comes back, its sessions do, too.", survivors == len(lost), evidence)

    async def _ask_the_wrong_nodes(self, sessions: Sequence[Session]) -> None:
        """Request each session from every node that does not own it."""
        requests = [(node_id, session) for session in sessions for node_id in self.clients if node_id != session.owner]
        reads = (outcome_of(self.clients[node_id].get(session.session_id)) for node_id, session in requests)
        answers = await asyncio.gather(*reads)
        self.say(f"{requests[0][0]} is asked for it and answers:")
        self.say(f"  {answers[0]}")
        named = sum(
            isinstance(answer, Rejected) and (answer.reason, answer.owner) == (Reason.OWNERSHIP_CONFLICT, session.owner)
            for (_, session), answer in zip(requests, answers, strict=True)
        )
        evidence = f"{named} of {len(requests)} answers of the other nodes named the owner"
        self.note("Every other node names the right one.", named == len(requests), evidence)

    async def _reattach_all(self, sessions: Sequence[Session]) -> None:
        """Reattach the sessions of the surviving nodes."""
        answers = await asyncio.gather(*(outcome_of(self.reattach(session.owner, session)) for session in sessions))
        served = sum(
            isinstance(answer, Session) and answer.state_version == session.state_version + 1
            for session, answer in zip(sessions, answers, strict=True)
        )
        self.say(f"The other nodes reattach {served} of their {len(sessions)} sessions.")
        evidence = f"{served} of {len(sessions)} sessions were reattached"
        self.note("While a node is dead, the others reattach their sessions.", served == len(sessions), evidence)


def _has_survived(before: Session, after: Session | Rejected) -> bool:
    """Return whether a session has survived the restart of its node.

    The new process releases the old one's binding, because the client's connection is gone. That adds one version.
    """
    if isinstance(after, Rejected) or after.state is SessionState.TERMINATED:
        return False
    version = before.state_version + (after.reason == "OWNER_RESTARTED")
    return (after.owner, after.epoch, after.state_version) == (before.owner, before.epoch, version)
