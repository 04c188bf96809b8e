"""Reopens a node's links after it has got a new certificate, because peers close those of an old one when it lapses.

Only one link is closed at a time, and only after a probe has shown that the peer accepts the new certificate. That link
is then back within a handshake, which is far shorter than a lease or an election timeout. A peer that refuses the new
certificate, or that this node cannot dial, keeps its link for as long as the old certificate is valid.

To Raft, this is an ordinary loss of a connection, so no argument about ownership depends on it. But both ends report it
as CERTIFICATE_RENEWED, so that their hosts' calls wait for the new link, even if there is no majority without it.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from raftstore.members import Hello
from raftstore.system.polling import Polling
from raftstore.system.tasks import TaskSet
from raftstore.transport.connection import Connection
from raftstore.transport.counters import LinkEvent
from raftstore.transport.duplicates import answers_probe
from raftstore.transport.interfaces import Endpoint

if TYPE_CHECKING:
    from raftstore.transport.links import PeerLinks

REDIAL_AGAIN_BACKOFFS = 10  # After this many maximum backoffs, a peer that has not answered a probe is asked again.


def announces_redial(probe: Connection, hello: Hello, link: Connection) -> bool:
    """Return whether a probe comes from the process at the other end of a link, with another certificate."""
    if probe.tls is None or link.tls is None or link.peer is None or link.peer.incarnation != hello.incarnation:
        return False
    return probe.tls.getpeercert(binary_form=True) != link.tls.getpeercert(binary_form=True)


class Redials:
    """The task that replaces the links on which this node has presented a previous certificate."""

    def __init__(self, links: PeerLinks) -> None:
        self._links = links
        self._tasks = TaskSet()

    def start_if_due(self, peers: Mapping[str, Sequence[Endpoint]]) -> None:
        """Begin a round over the outdated links to these peers, unless one is in progress."""
        tls = self._links.tls
        if tls is None or self._tasks:
            return
        outdated = [
            (link, peers[peer_id])
            for peer_id, link in self._links.current.items()
            if peer_id in peers and tls.has_presented_previous(link.tls)
        ]
        if outdated:
            self._tasks.start(self._run(outdated))

    async def close(self) -> None:
        """End the round in progress."""
        await self._tasks.cancel()

    async def _run(self, outdated: list[tuple[Connection, Sequence[Endpoint]]]) -> None:
        for link, addresses in outdated:
            if link.doomed is None:
                await self._replace(link, addresses)
        if any(link.doomed is None for link, _ in outdated):
            await asyncio.sleep(REDIAL_AGAIN_BACKOFFS * self._links.limits.backoff_max_ms / 1000)

    async def _replace(self, link: Connection, addresses: Sequence[Endpoint]) -> None:
        links = self._links
        assert link.peer is not None
        peer_id = link.peer.node_id
        subject = f"new certificate for {peer_id}"
        if not await answers_probe(links, link.peer, addresses):
            text = "this node cannot connect with it, and keeps its link with the old one"
            links.notices.say(subject, f"{text} (check ca.pem and the clock of {peer_id}, and the firewalls)")
            return
        links.notices.clear(subject)
        if link.doomed is not None:
            return  # The peer has a new certificate too, and was quicker.
        link.leave(LinkEvent.CERTIFICATE_RENEWED)
        links.dial_now(peer_id)
        polling = Polling(links.limits.handshake_timeout_ms / 1000, links.limits.backoff_min_ms / 1000)
        while peer_id not in links.current and await polling.pause():
            pass
        await asyncio.sleep(links.limits.backoff_max_ms / 1000)  # The peer catches up before the next one is cut off.
