"""Breaks the gateway that serves a client, again and again, and measures for how long the client's tunnel is silent."""

from __future__ import annotations

import asyncio
import contextlib
import random
import shutil
import subprocess
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Set
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TypeVar

import orjson

from jepsen_like.tunnel.traffic import Traffic, longest_gap_ms
from jepsen_like.tunnel.user import Crowd, SlowPath, User, plug
from jepsen_like.tunnel.watch import Watch, moves
from raftstore.demo.devices import FORCE_WIREGUARD_GO, UserspaceDevice, make_device
from raftstore.demo.network import PEER_PORT, PORT, SHARED, SIDES, Site
from raftstore.errors import RaftstoreError
from raftstore.gateway import NOWHERE
from raftstore.gateway.node_view import WELL_FOR_MS
from raftstore.local import EXIT_WAIT_S
from raftstore.node.gateway_reports import GATEWAYS
from raftstore.types import Session, SessionState
from raftstore.wireguard import clients

T = TypeVar("T")

CLIENT = "alice"
FAULTS = {
    "kill": "the process is killed (kill -9), and the kernel goes on",
    "crash": "the process is killed (kill -9), and the WireGuard device vanishes",
    "off": "both cables are pulled, which looks like a power failure to all others",
    "pause": "the process is stopped (SIGSTOP), and goes on when another gateway serves the client",
    "move": "an operator moves the client",
    "drain": "an operator drains the gateway, and then stops it",
    "stop": "the process is told to end (SIGTERM)",
    "control": "the other nodes cannot be reached, and all else works",
    "outer": "the outer cable is pulled",
    "rolling": "an update restarts the other gateways, and then this one as soon as they are well (SIGTERM)",
    "hang": "wireguard-go is stopped (SIGSTOP), and then an operator moves the client",
    "end": "an operator ends the client's session, which begins anew",
    "remove": "an operator removes the client, and adds her again",
}
CONCERN_ONE = ("move", "end", "remove")  # All other faults concern all clients of the gateway.
NOTHING_HANGS = (
    "The fault hang stops a process, and the kernel's WireGuard has none. "
    f"Set {FORCE_WIREGUARD_GO}=1 to try it with wireguard-go."
)
PATIENCE_S = 60.0
POLL_S = 0.02
FLOWING = 100  # So many answers mean that packets pass.
# Loses all packets between one node and the others. Clients' packets still pass.
_CUT_OFF = f"""
table inet cut_off {{
  chain in {{ type filter hook input priority 0; tcp sport {PEER_PORT} drop; tcp dport {PEER_PORT} drop; }}
  chain out {{ type filter hook output priority 0; tcp sport {PEER_PORT} drop; tcp dport {PEER_PORT} drop; }}
}}
"""


class TrialError(Exception):
    """Something that must happen did not happen in time. The message says what."""


@dataclass(frozen=True)
class Trial:
    """What one fault did to the clients."""

    fault: str
    gateway: str  # It served the user, and was broken.
    successor: str
    silent_ms: float  # the user's longest time without an answer, until packets passed through another gateway
    tcp_silent_ms: float  # the same for the user's TCP connection
    later_ms: float | None  # the longest time without an answer after that, until all gateways were well again
    broken: int  # how many TCP connections of the user have ended
    # how long after the fault all clients of the broken gateway had an answer through another one; None if only the
    # user had to leave it
    last_ms: float | None
    problems: tuple[str, ...]  # what shows that two gateways carried a client at the same time
    was_leader: bool = False  # whether the broken gateway also led the cluster


class Laboratory:
    """A cluster of gateways, with a user who never stops talking, and other clients. Make it with `Laboratory.open`."""

    def __init__(self, site: Site, user: User, crowd: Crowd) -> None:
        self.site = site
        self.user = user
        self._crowd = crowd
        self._entries = {CLIENT: user.entry, **crowd.entries}
        self._known_overlaps = 0
        self.traffic: Traffic
        self.watch: Watch

    @classmethod
    @contextlib.asynccontextmanager
    async def open(
        cls, directory: Path, timing: Mapping[str, int] | None = None, *, others: int = 0, rtt_ms: int = 0
    ) -> AsyncIterator[Laboratory]:
        """Start everything, and connect the user and `others` more clients.

        At the end, the logs of the gateways are copied into `directory`. `timing` has keys of the table [timing] in
        cluster.conf. The packets of the user take `rtt_ms` longer to go to the gateways and back.
        """
        async with Site(timing) as site:
            with contextlib.ExitStack() as stack:
                stack.callback(lambda: [shutil.copy(log, directory) for log in site.directory.glob("*.log")])
                user = stack.enter_context(contextlib.closing(User(site.net, site.net.near)))
                crowd = Crowd(site.net, others, user.addresses)
                made = cls(site, user, crowd)
                endpoint = f"{SHARED[0]}:{PORT}"
                if rtt_ms:
                    endpoint = stack.enter_context(contextlib.closing(SlowPath(site.net.near, rtt_ms))).endpoint
                await made._begin(endpoint)
                made.traffic = stack.enter_context(contextlib.closing(Traffic(site.net, user, crowd)))
                names = {entry.key: name for name, entry in made._entries.items()}
                made.watch = stack.enter_context(contextlib.closing(Watch(site, names)))
                yield made

    async def _begin(self, endpoint: str) -> None:
        await until("all gateways are well", self._are_well)
        for name, entry in self._entries.items():
            await until(f"{name} can be added", partial(self._change, {name: entry}))
        self._crowd.connect()
        await asyncio.to_thread(self.user.connect, endpoint)

    async def _change(self, entries: Mapping[str, clients.ClientEntry | None]) -> bool:
        """Add clients to the table of the gateways, or remove them."""
        api = self.site.clients["vpn-1"]
        changes = {clients.CLIENTS + name: None if entry is None else entry.pack() for name, entry in entries.items()}
        await api.change_table((await api.read_table()).version, changes)
        return True

    async def run(self, fault: str, *, as_leader: bool = False) -> Trial:
        """Break the gateway that serves the user, wait until she is served anew, and heal.

        With `as_leader` that gateway also leads the cluster, so that the others have an election on top of the fault.
        Otherwise another one leads.
        """
        before = await self._settled()
        wanted = {before.owner} if as_leader else self.site.hosts.keys() - {before.owner}
        await until(f"{' or '.join(sorted(wanted))} leads", partial(self._leads, wanted))
        await asyncio.sleep(random.random())  # Otherwise all faults would come at the same moment of a lease.
        begin_s = time.monotonic()
        if fault == "rolling":
            await self._restart_others(before.owner)
        traffic = self.traffic
        first_packet = len(self.traffic.arrived) - 1
        broken = self.traffic.broken
        former = traffic.served[self.user.addresses[0]].gateway
        concerned = [address for address, last in traffic.served.items() if last.gateway == former]
        last_ms = None
        start_s = time.monotonic()
        await self._break(fault, before)
        if fault in CONCERN_ONE:
            await until("the user's session has another epoch", partial(self._served, than=before.epoch))
        else:

            async def have_left() -> bool:
                return all(traffic.served[address].gateway != former for address in concerned)

            await until(f"other gateways than {before.owner} serve its clients", have_left)
            last_s = max(traffic.served[address].since_s for address in concerned)
            last_ms = round(1000 * (last_s - start_s), 1)
        await self._flows()
        middle_s = time.monotonic()
        await self._heal(before.owner)
        end_s = time.monotonic()
        last_packet = len(traffic.arrived)
        after = await until("the user has one gateway", self._served)
        problems = overlaps_in_words(self.watch.carriers.overlaps[self._known_overlaps :])
        self._known_overlaps = len(self.watch.carriers.overlaps)
        moved = moves([gateway for _, gateway in traffic.arrived[first_packet:last_packet]])
        if moved > (epochs := after.epoch - before.epoch):
            problems.append(f"packets changed their gateway {moved} times, and the owner changed {epochs} times")
        return Trial(
            fault=fault,
            gateway=before.owner,
            successor=after.owner,
            silent_ms=longest_gap_ms(traffic.answers, begin_s, middle_s),
            tcp_silent_ms=longest_gap_ms(traffic.tcp_answers, begin_s, middle_s),
            later_ms=longest_gap_ms(traffic.answers, middle_s, end_s),
            broken=traffic.broken - broken,
            last_ms=last_ms,
            problems=tuple(problems),
            was_leader=as_leader,
        )

    async def _leads(self, wanted: Set[str]) -> bool:
        """Return whether one of these gateways leads the cluster. If none does, ask the leader to hand over to one."""
        leader = (await self.site.clients["vpn-1"].status())["leader"]
        if leader is not None and leader not in wanted:
            await self.site.clients[leader].transfer_leadership(min(wanted))
        return leader in wanted

    async def _break(self, fault: str, session: Session) -> None:
        owner = session.owner
        process = self.site.processes[owner]
        tunnel = self.site.tunnels[owner]
        api = self.site.clients[owner]
        other = min(self.site.hosts.keys() - {owner})

        async def ask(operation: Callable[..., Awaitable[Session]], **arguments: str) -> bool:
            """Ask the owner for an operation on the session, unless an earlier call has had its effect."""
            now = await api.get(CLIENT)
            if now.epoch == session.epoch and now.state is SessionState.ATTACHED:
                await operation(CLIENT, expected_version=now.state_version, **arguments)
            return True

        async def drain() -> bool:
            await api.drain()
            return True

        if fault == "kill":
            process.kill()
        elif fault == "crash":
            process.kill()
            tunnel.remove()
        elif fault == "off":
            for side in SIDES:
                plug(self.site.net, self.site.hosts[owner], side, "down")
        elif fault == "pause":
            process.pause()
        elif fault == "control":
            self.site.hosts[owner].run("nft", "-f", "-", text=_CUT_OFF)
        elif fault == "outer":
            plug(self.site.net, self.site.hosts[owner], "outer", "down")
        elif fault == "move":
            await until("the client can be moved", partial(ask, api.migrate, to=other))
        elif fault == "hang":
            if not isinstance(tunnel, UserspaceDevice):
                raise TrialError(NOTHING_HANGS)
            tunnel.process.pause()
            with contextlib.suppress(RaftstoreError):  # It cannot succeed.
                await ask(api.migrate, to=other)
        elif fault == "end":
            await until("the session can be ended", partial(ask, api.terminate))
        elif fault == "remove":
            await until("the client can be removed", partial(self._change, {CLIENT: None}))
            await until("her session ends", self._has_ended)
            await until("the client can be added", partial(self._change, {CLIENT: self._entries[CLIENT]}))
        elif fault == "drain":
            await until("the gateway can be drained", drain)
            process.terminate()
        else:
            process.terminate()

    async def _restart_others(self, owner: str) -> None:
        """Restart all gateways but this one, the usual successors of the user last. So they have the least time."""
        for other in sorted(self.site.hosts.keys() - {owner}, reverse=True):
            self.site.processes[other].terminate()
            await self._heal(other)

    async def _heal(self, node_id: str) -> None:
        process = self.site.processes[node_id]
        self.site.hosts[node_id].run("nft", "flush", "ruleset")
        for side in SIDES:
            plug(self.site.net, self.site.hosts[node_id], side, "up")
        tunnel = self.site.tunnels[node_id]
        if tunnel.is_removed:
            self.site.tunnels[node_id] = make_device(self.site.hosts[node_id])
        elif isinstance(tunnel, UserspaceDevice) and tunnel.process.is_paused:
            tunnel.process.resume()
        if process.is_paused:
            process.resume()
        if process.is_told_to_end:
            with contextlib.suppress(subprocess.TimeoutExpired):
                await asyncio.to_thread(process.wait, EXIT_WAIT_S)
        await until("all gateways are well", self._are_well)

    async def _settled(self) -> Session:
        """Wait until the cluster has forgotten the last fault. Return the client's session.

        A gateway that has just started is a worse successor than others. It serves nobody before a lease has passed.
        """
        await until("all gateways stay well", partial(self._are_well, WELL_FOR_MS))
        await self._flows()
        return await until("the user has one gateway", self._served)

    async def _are_well(self, for_ms: int = 0) -> bool:
        for node_id, process in self.site.processes.items():
            if not process.is_running:  # A service manager would do the same.
                self.site.start(node_id)
        entries = (await self.site.clients["vpn-1"].read_table()).entries
        youngest_ms = 0
        for node_id, api in self.site.clients.items():
            status = await api.status()
            report = orjson.loads(entries.get(GATEWAYS + node_id, b"{}"))
            if not (status["ready"] and report.get("run") == status["incarnation"] and report["well_since_ms"]):
                return False
            youngest_ms = max(youngest_ms, report["well_since_ms"])
        return bool(status["cluster_time_ms"] - youngest_ms >= for_ms)

    async def _has_ended(self) -> bool:
        return (await self.site.clients["vpn-1"].get(CLIENT)).state is SessionState.TERMINATED

    async def _served(self, than: int | None = None) -> Session | None:
        """Return the user's session if its owner alone serves her, and if its epoch is another one `than` this."""
        session = await self.site.clients["vpn-1"].get(CLIENT)
        is_known = session.state is SessionState.ATTACHED and session.binding not in (None, NOWHERE)
        is_alone = self.watch.carriers.of(CLIENT) == {session.owner}
        return session if is_known and is_alone and session.epoch != than else None

    async def _flows(self) -> None:
        """Wait until every client has got an answer from now on, the user many, and one through her TCP connection."""
        traffic = self.traffic
        now_s = time.monotonic()
        enough = len(traffic.answers) + FLOWING

        async def have_come() -> bool:
            # If she is far away, her first answers may have left the gateway before the fault.
            is_heard = len(traffic.answers) >= enough and traffic.tcp_answers[-1:] > [traffic.answers[enough - 1]]
            return is_heard and all(traffic.served[a].at_s > now_s for a in traffic.addresses)

        await until("packets of all clients pass", have_come)


async def until(what: str, ask: Callable[[], Awaitable[T | None]]) -> T:
    """Ask until the answer is not false, and return it. A refusal or an error of the cluster is no answer."""
    try:
        async with asyncio.timeout(PATIENCE_S):
            while True:
                with contextlib.suppress(RaftstoreError):
                    if answer := await ask():
                        return answer
                await asyncio.sleep(POLL_S)
    except TimeoutError:
        raise TrialError(f"this did not happen within {PATIENCE_S:g} seconds: {what}") from None


def overlaps_in_words(overlaps: Iterable[tuple[str, str, str]]) -> list[str]:
    """Return one sentence for each two gateways that carried clients together."""
    looks = Counter((client, " and ".join(sorted(both))) for client, *both in overlaps)
    return [f"{both} had {client} at the same time, as {n} looks have found" for (client, both), n in looks.items()]
