"""Scenes in which a node is cut off, paused, killed, drained or stopped, and its clients go elsewhere.

All that waits for a lost node's lease waits for the same one.
"""

import asyncio
import time
from collections.abc import Awaitable, Sequence
from typing import Any

from jepsen_like.opening.handles.clients import WAYS, Client, Proof, moved, outcome_of
from jepsen_like.opening.handles.ends import ROUNDING_S, kick, require_no_return, watch
from jepsen_like.opening.handles.messages import NOTICE_MS
from jepsen_like.opening.handles.moves import use_stale_handle
from jepsen_like.opening.handles.races import PAIRS_OF_PROOFS, Racer, race
from jepsen_like.opening.handles.refusals import replay
from jepsen_like.opening.handles.script import Script, scene
from jepsen_like.opening.handles.servers import Handle, Refusal, Server, eventually
from jepsen_like.opening.handles.stage import LEASE_S, NODES
from jepsen_like.opening.handles.worker_faults import leaving_clients, queueing_clients, saved_client
from jepsen_like.opening.scenes import Missed, Turn, together
from jepsen_like.rules import handles as rules
from jepsen_like.rules.rule import Rule
from raftstore import Reason

CUT_OFF_CALL_MS = 500  # for calls at a node that cannot commit
SHORT_TURN_S = 0.02  # A node's stop can convict only if it is quick: see QUICK_STOP_S.
SHORT_WINDOW_S = 2.0
CLAIM_EVERY_S = 0.25
CLAIM_SLACK_S = 2 * LEASE_S  # The node's last renewal may commit late, and only a later entry shows the time.


class _Exodus:
    """The clients of a node that is about to be lost. An overlap of their handles breaks `rule`."""

    def __init__(self, script: Script, node: str, rule: Rule) -> None:
        self.survivors = [script.stage.server_at(other) for other in NODES if other != node]
        self._script = script
        self._node = node
        self._rule = rule
        self._spent: dict[Client, list[Proof]] = {}
        self._old: dict[Client, Handle] = {}

    @property
    def victim(self) -> Server:
        """The current server at the lost node."""
        return self._script.stage.server_at(self._node)

    async def gather(self) -> None:
        """Log the clients in: one for each way to a new handle, one to be ended, and one that stays away."""
        *self._moving, self._ended, self._idle = await together(*(self._used_client() for _ in range(len(WAYS) + 2)))
        self._bystanders = [await Client.at(self._script, server) for server in self.survivors]
        await together(*(client.confirm_live() for client in self._old))

    async def _used_client(self) -> Client:
        client = await Client.at(self._script, self.victim)
        self._spent[client] = [client.counter(), client.token()]
        for proof in self._spent[client]:
            await client.continue_with(await client.reconnect(self.victim, proof))
        await client.save()
        self._old[client] = client.handle
        return client

    async def leave(self, lost_s: float, *meanwhile: Awaitable[Any]) -> None:
        """Let the clients turn to the survivors. The node was lost by the time `lost_s`."""
        first, second = self.survivors
        moves = (client.move(way, first, self._rule) for client, way in zip(self._moving, WAYS, strict=True))
        await together(*moves, self._ended.end(second), self._watch_lease(lost_s), *meanwhile)
        await together(*(one.expect_live(rules.ISOLATION, f"{self._node} was lost") for one in self._bystanders))

    async def _watch_lease(self, lost_s: float) -> None:
        handle = self._idle.handle
        if handle.server.is_killed:
            return
        late_s = (await watch(self._idle, handle, until_s=lost_s + LEASE_S)).live_s - lost_s
        problem = f"{handle} was live {late_s:.3f} s after its node was lost, although a lease lasts {LEASE_S:g} s"
        self._idle.require(rules.WITHIN_LEASE, late_s <= LEASE_S, problem)

    async def look_back(self) -> None:
        """Require that the node's return has revived no handle, no spent proof and no ended session."""
        await self.victim.wait_ready()
        reconnected = self._moving[0]
        stale = [client for client in self._moving if not self._old[client].server.is_killed]
        await together(*(use_stale_handle(client, self._old[client]) for client in stale))
        await replay(reconnected, self._spent[reconnected], [self.victim, *self.survivors])
        await require_no_return(self._ended, [self.victim])
        await self._replay_after_a_takeover()
        await self._idle.move(Client.reconnect, self.victim)

    async def _replay_after_a_takeover(self) -> None:
        """No client has asked for this session, so a survivor has usually taken it over with another operation."""
        for proof in self._spent[self._idle]:
            outcome = await outcome_of(self._idle.get_and_reconnect(self.victim, proof))
            self._idle.judge_refusal(rules.PROOF_ONCE, outcome, f"a replay of {proof}", Reason.REPLAY_DETECTED)


@scene(rules.CUT_OFF, rules.CUT_OFF_REFUSES, rules.LISTING, rules.WITHIN_LEASE, rules.END_WAITS, turn=Turn.ALONE)
async def cut_off_node(script: Script) -> None:
    """The leader is cut off. Its server goes on serving and calling, and the others ask for its sessions."""
    node = await script.leader()
    exodus = _Exodus(script, node, rules.CUT_OFF)
    victim, (survivor, _) = exodus.victim, exodus.survivors

    async def stay(client: Client) -> None:
        """Call the node while it has its lease, and afterwards. If it acknowledges a save, the value must last."""
        proof = client.counter()
        await outcome_of(client.save(CUT_OFF_CALL_MS))
        await _require_refusals(client, victim, proof)
        await client.move(Client.reconnect_with_token, survivor, rules.CUT_OFF)
        await _require_refusals(client, victim, proof)
        listed = await outcome_of(victim.ask("sessions", prefix=client.id, timeout_ms=CUT_OFF_CALL_MS))
        client.require(rules.LISTING, isinstance(listed, Refusal), f"{victim} has listed {listed} without a majority")
        await outcome_of(client.end(victim))
        await client.expect_unspent(survivor, proof)

    staying, ended, replaced = await together(*(saved_client(script, victim) for _ in range(3)))
    await exodus.gather()
    async with script.cut_off(node) as lost_s:
        await exodus.leave(
            lost_s,
            stay(staying),
            _end_after_an_operator(script, ended, survivor),
            _log_in_after_an_operator(script, replaced, survivor),
        )
    await exodus.look_back()


async def _require_refusals(client: Client, server: Server, proof: Proof) -> None:
    reconnected = await outcome_of(client.reconnect(server, proof, timeout_ms=CUT_OFF_CALL_MS))
    client.require(rules.CUT_OFF_REFUSES, isinstance(reconnected, Refusal), f"{server.node} accepted a reconnect")
    logged_in = await outcome_of(client.login(server, timeout_ms=CUT_OFF_CALL_MS))
    client.require(rules.CUT_OFF_REFUSES, isinstance(logged_in, Refusal), f"{server.node} accepted a login")
    for refusal in (reconnected, logged_in):
        if isinstance(refusal, Refusal) and refusal.may_have_happened:
            raise refusal


async def _end_after_an_operator(script: Script, client: Client, server: Server) -> None:
    await _terminate(script, client, server)
    await client.end(server)


async def _log_in_after_an_operator(script: Script, client: Client, server: Server) -> None:
    await _terminate(script, client, server)
    await client.move(Client.login, server, rules.CUT_OFF)


async def _terminate(script: Script, client: Client, server: Server) -> None:
    """Terminate a session as an operator can: at once, and without its owner's knowledge."""
    session = await client.get(server)
    async with script.stage.nodes.client(server.node) as api:
        await api.terminate(client.id, expected_version=session.state_version, operator=True)
    client.step(f"an operator has terminated it at {server.node}")


@scene(rules.LOST_NODE, rules.WITHIN_LEASE, rules.ONE_WINNER, turn=Turn.ALONE)
async def paused_node(script: Script) -> None:
    """A follower is paused, so it cannot tell a worker anything. Both survivors race for some of its sessions."""
    node = await script.follower()
    exodus = _Exodus(script, node, rules.LOST_NODE)
    contested = {proofs: await Client.at(script, exodus.victim) for proofs in PAIRS_OF_PROOFS}
    await exodus.gather()
    async with script.paused(node) as lost_s:
        races = (
            race(client, list(map(Racer, exodus.survivors, proofs, strict=True)), rules.LOST_NODE)
            for proofs, client in contested.items()
        )
        await exodus.leave(lost_s, *races)
    await exodus.look_back()


@scene(rules.LOST_NODE, rules.WITHIN_LEASE, turn=Turn.ALONE)
async def killed_node(script: Script) -> None:
    """A follower is killed, and starts again. One client waits for its new process."""
    node = await script.follower()
    exodus = _Exodus(script, node, rules.LOST_NODE)

    async def wait_for_restart(client: Client) -> None:
        await script.stage.nodes.wait_ready(node)
        await exodus.victim.wait_ready()
        await client.move(Client.reconnect, exodus.victim, rules.LOST_NODE)

    loyal = await saved_client(script, exodus.victim)
    await exodus.gather()
    await exodus.leave(script.kill_and_restart(node), wait_for_restart(loyal))
    await exodus.look_back()


@scene(rules.ABANDONED_ID, turn=Turn.ALONE)
async def abandoned_id(script: Script) -> None:
    """A follower is paused, nobody takes over, and another node claims one of its ids again and again."""
    stage = script.stage
    node = await script.follower()
    survivor = stage.server_at(await script.leader())
    async with stage.settings({"takeover": "manual", "sessions.reattach_window_ms": round(SHORT_WINDOW_S * 1_000)}):
        client, unclaimed = [await Client.at(script, stage.server_at(node)) for _ in range(2)]
        await client.confirm_live()
        async with script.paused(node) as lost_s:
            new = await _claim_by(client, survivor, due_s=lost_s + LEASE_S + SHORT_WINDOW_S + CLAIM_SLACK_S)
            is_lost = (await survivor.ask("sessions", prefix=unclaimed.id)).get(unclaimed.id)
            problem = f"its owner is lost, but its is_owner_lost in a listing is {is_lost}"
            unclaimed.require(rules.LISTING, is_lost is True, problem)
            waited_s = new.began_s - (await client.look(client.handle)).live_s
            problem = f"a claim got the id {waited_s:.1f} s after {client.handle} was live, within the reattach window"
            client.require(rules.ABANDONED_ID, waited_s >= SHORT_WINDOW_S - ROUNDING_S, problem)


async def _claim_by(client: Client, server: Server, due_s: float) -> Handle:
    """Claim the client's id until that succeeds. No claim that is made after `due_s` may find it taken."""
    while True:
        is_due = time.monotonic() > due_s
        outcome = await outcome_of(client.login(server, replace=False))
        if isinstance(outcome, Handle):
            return outcome
        if not outcome.rejects_with(Reason.SESSION_EXISTS):
            raise outcome
        if is_due:
            await client.expect(rules.ABANDONED_ID, False, "the id is still taken after a lease and a reattach window")
            raise outcome
        await asyncio.sleep(CLAIM_EVERY_S)


@scene(rules.LAST_VALUE, rules.RELEASE_FIRST, rules.DRAINED_END, turn=Turn.ALONE)
async def drained_node(script: Script) -> None:
    """An operator drains a follower, and its clients reconnect at the leader. The drained node then ends one."""
    drained = script.stage.server_at(await script.follower())
    clients = await leaving_clients(script, drained)
    await script.drain(drained.node)
    await _reconnect_at_the_leader(script, clients)
    outcome = await outcome_of(kick(clients[0], drained))
    if isinstance(outcome, Refusal) and not outcome.rejects_with(Reason.NODE_DRAINING):
        raise outcome
    clients[0].require(rules.DRAINED_END, outcome is None, f"{drained} has refused to end it")


@scene(rules.NOTICE, rules.NEXT_NODE, rules.ONE_HANDLE, turn=Turn.ALONE)
async def drain_with_notice(script: Script) -> None:
    """The follower whose server has `on_notice` is drained. One client obeys, and another one stays."""
    server = script.stage.third
    if await script.leader() == server.node:
        await script.lead(script.stage.home.node)
    obeying, staying = [await Client.at(script, server) for _ in range(2)]

    async def has_heard() -> bool:
        sight = await obeying.handle.look()
        return sight.announced is not None or not sight.is_live

    async def obey() -> None:
        await eventually(has_heard, "a notice comes")
        if (announced := (await obeying.handle.look()).announced) is not None:
            await obeying.move(Client.reconnect, script.stage.server_at(announced))

    began_s = time.monotonic()
    await together(script.drain_busy_node(server.node), obey())
    sight = await staying.look(staying.handle)
    if sight.ended_s is None or sight.has_lapsed:
        raise Missed("the drain has not moved the client that stayed")
    served_ms = (sight.ended_s - began_s) * 1_000
    await staying.expect(rules.NOTICE, served_ms >= NOTICE_MS, f"its handle has ended after {served_ms:.0f} ms")
    owner = (await staying.get(server)).owner
    await staying.expect(rules.NOTICE, owner == sight.announced, f"it is at {owner}, and not at {sight.announced}")
    await staying.expect_told(staying.handle, moved("DRAIN", owner))


@scene(rules.LAST_VALUE, rules.STOP_SAVES, rules.RELEASE_FIRST, turn=Turn.ALONE)
async def stopped_node(script: Script) -> None:
    """A follower stops gracefully, and its clients reconnect at the leader. One server's releases queue for a lock."""
    node = await script.follower()
    async with script.another_server(node) as busy:
        queueing = await queueing_clients(script, busy, SHORT_TURN_S)
        others = await leaving_clients(script, script.stage.server_at(node))
        await script.stop_node(node)
        await _reconnect_at_the_leader(script, [*queueing, *others])


@scene(rules.PAUSED_WORKER, turn=Turn.ALONE)
async def stopped_node_of_a_paused_worker(script: Script) -> None:
    """A follower stops gracefully, which ends its lease early, while one of its workers hears nothing."""
    node = await script.follower()
    async with script.own_worker(node) as worker:
        client = await saved_client(script, worker)
        await client.confirm_live()
        await script.pause_worker(worker)
        await script.stop_node(node)
        await _reconnect_at_the_leader(script, [client], rules.PAUSED_WORKER)


async def _reconnect_at_the_leader(script: Script, clients: Sequence[Client], rule: Rule = rules.ONE_HANDLE) -> None:
    server = script.stage.server_at(await script.leader())
    await together(*(client.move(Client.reconnect, server, rule) for client in clients))


SCENES = [
    cut_off_node,
    paused_node,
    killed_node,
    abandoned_id,
    drained_node,
    drain_with_notice,
    stopped_node,
]
OF_WORKERS = [stopped_node_of_a_paused_worker]
