"""The scene in which two nodes reconnect one session at once.

A call whose first read already sees the other's binding is a later move, and may succeed. So the scene must prove that
both calls have read in time. It holds the session up, and lets each racer's server read it after its reconnect was
sent. A node answers reads in order, so if that read still shows the old session, the reconnect's first read did too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from jepsen_like.opening.handles.clients import Client, Proof, outcome_of
from jepsen_like.opening.handles.script import Script, scene
from jepsen_like.opening.handles.servers import Handle, Refusal, Server, eventually
from jepsen_like.opening.scenes import Missed, Turn, together
from jepsen_like.rules import handles as rules
from jepsen_like.rules.rule import Rule
from raftstore import Reason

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
            await eventually(is_releasing, "a release begins")
            await client.handle.ask("hurry_release")

        async def is_releasing() -> bool:
            return bool((await client.handle.look()).releases)

        await race(client, list(map(Racer, servers, proofs)), rules.ONE_HANDLE, let_go)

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
            calls.append(asyncio.ensure_future(outcome_of(client.reconnect(server, proof))))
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
    """A loser that has asked a silent owner cannot rule out a release, so its conflict comes as OutcomeUnknown."""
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


SCENES = [racing_reconnects]
