"""Scenes in which two requests continue the session that both have read.

A call that begins after the other's binding may hear of a replay instead of a conflict. So a race must prove that both
calls have begun in time. It holds the session up, and lets each racer's server read it again after its reconnect was
sent. A node answers in order, so if that read still shows the old session, the reconnect has found it too.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from jepsen_like.opening.handles.clients import PROOFS, Client, NewProof, Proof, outcome_of
from jepsen_like.opening.handles.script import Script, scene
from jepsen_like.opening.handles.servers import Handle, Refusal, Server
from jepsen_like.opening.scenes import Missed, Turn, together
from jepsen_like.rules import handles as rules
from jepsen_like.rules.rule import Rule
from raftstore import Reason, Session

HELD_UP_MAX_S = 2.0  # less than the time that `on_release` has
READS_AFTER_THE_CALL = 2  # The first one may overtake the reconnect on its way into the node.
PAIRS_OF_PROOFS = (
    (Proof(counter=1), Proof(counter=1)),
    (Proof(counter=1), Proof(counter=2)),
    (Proof(counter=2), Proof(counter=1)),
    (Proof(token="one"), Proof(token="one")),
    (Proof(token="one"), Proof(token="two")),
)


class Racer(NamedTuple):
    """One of the two requests."""

    server: Server
    proof: Proof


@scene(rules.ONE_WINNER, turn=Turn.ALONE)  # Among many calls, a server lets reads overtake reconnects.
async def racing_reconnects(script: Script) -> None:
    """The owner's release holds up one reconnect until the other has begun. Either may be at the owner's node."""
    stage = script.stage

    async def play(servers: tuple[Server, Server], proofs: tuple[Proof, Proof]) -> None:
        client = await Client.at(script, stage.home)
        await client.plan_release(takes_s=HELD_UP_MAX_S)

        async def let_go() -> None:
            await client.wait_for_release()
            await client.handle.ask("hurry_release")

        await race(client, list(map(Racer, servers, proofs, strict=True)), rules.ONE_HANDLE, let_go)

    for servers in ((stage.second, stage.third), (stage.neighbor, stage.second), (stage.third, stage.home)):
        await together(*(play(servers, proofs) for proofs in PAIRS_OF_PROOFS))


async def race(
    client: Client, racers: Sequence[Racer], rule: Rule, let_go: Callable[[], Awaitable[None]] | None = None
) -> None:
    """Start both reconnects of a session that is held up, call `let_go` when both have read it, and judge them.

    An overlap of the winner's handle with the old one breaks `rule`.
    """
    calls = []
    try:
        for server, proof in racers:
            verified = await client.get(server)
            calls.append(asyncio.ensure_future(outcome_of(client.reconnect(server, proof, verified))))
            await _confirm_early_read(client, server)
        if let_go is not None:
            await let_go()
    finally:
        outcomes = await asyncio.gather(*calls)
    await _judge(client, racers, outcomes, rule)


async def _confirm_early_read(client: Client, server: Server) -> None:
    for _ in range(READS_AFTER_THE_CALL):
        session = await client.get(server)
    if session.state_version != client.handle.session.state_version:
        raise Missed("the session changed before both reconnects had read it")


async def _judge(client: Client, racers: Sequence[Racer], outcomes: list[Handle | Refusal], rule: Rule) -> None:
    winners = [outcome for outcome in outcomes if isinstance(outcome, Handle)]
    refusals = [outcome for outcome in outcomes if isinstance(outcome, Refusal)]
    for refusal in refusals:
        if refusal.reason not in (Reason.OWNERSHIP_CONFLICT, Reason.REPLAY_DETECTED):
            raise refusal
    await client.expect(rules.ONE_WINNER, len(winners) == 1, f"{len(winners)} of two racing reconnects succeeded")
    (winner,), (refusal,) = winners, refusals
    is_conflict = refusal.reason == Reason.OWNERSHIP_CONFLICT
    await client.expect(rules.ONE_WINNER, is_conflict, f"the loser of a race heard {refusal.reason}")
    await client.continue_with(winner, rule)
    await client.expect_live(rules.NO_EVICTION, "its rival was refused")
    won, lost = racers[outcomes.index(winner)], racers[outcomes.index(refusal)]
    if refusal.is_rejected and _survives(lost.proof, won.proof):
        await client.expect_unspent(lost.server, lost.proof)


def _survives(refused: Proof, accepted: Proof) -> bool:
    """Return whether a refused proof is still fresh after this other one was accepted."""
    if refused.counter is None or accepted.counter is None:
        return refused != accepted
    return refused.counter > accepted.counter


@scene(rules.LATE_TOKEN, rules.ONE_WINNER)
async def overtaken_requests(script: Script) -> None:
    """Another request is accepted between a `get` and its reconnect. A token loses even at the same server."""
    stage = script.stage

    async def require_conflict(client: Client, rule: Rule, server: Server, proof: Proof, verified: Session) -> None:
        call = client.reconnect(server, proof, verified)
        await client.require_refusal(rule, call, f"the overtaken {proof}", Reason.OWNERSHIP_CONFLICT)
        await client.expect_unspent(server, proof)

    async def token(server: Server, rival: Server, new_proof: NewProof, *, is_read: bool) -> None:
        client = await Client.at(script, stage.home)
        verified = await client.get(server) if is_read else client.handle.session
        await client.continue_with(await client.reconnect(rival, new_proof(client)))
        await require_conflict(client, rules.LATE_TOKEN, server, client.token(), verified)

    async def counter(server: Server) -> None:
        client = await Client.at(script, stage.home)
        verified = await client.get(server)
        await client.move(Client.get_and_reconnect, stage.third)
        await require_conflict(client, rules.ONE_WINNER, server, client.counter(), verified)

    for server in stage.places:
        rivals = (server, stage.third)
        tokens = (token(server, rival, new_proof, is_read=True) for rival in rivals for new_proof in PROOFS)
        await together(*tokens, token(server, server, Client.token, is_read=False), counter(server))


SCENES = [overtaken_requests, racing_reconnects]
