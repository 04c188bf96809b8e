"""Scenes with a login or a reconnect that must be refused. Each refusal must also leave the live handle alone."""

from collections.abc import Iterable

from jepsen_like.opening.handles.clients import PROOFS, Client, NewProof, Proof, outcome_of
from jepsen_like.opening.handles.script import Script, scene
from jepsen_like.opening.handles.servers import Refusal, Server
from jepsen_like.opening.scenes import together
from jepsen_like.rules import handles as rules
from raftstore import Reason

TOKENS_TRIED = 130  # more than a session can remember


@scene(rules.PROOF_ONCE, rules.NO_EVICTION)
async def replays(script: Script) -> None:
    """A client roams and saves. After each step, every proof that it has spent is replayed at every server."""
    stage = script.stage

    async def play(new_proofs: tuple[NewProof, ...]) -> None:
        client = await Client.at(script, stage.home)
        spent: list[Proof] = []
        for server, new_proof in zip((stage.home, stage.neighbor, stage.second), new_proofs, strict=True):
            spent.append(new_proof(client))
            await client.continue_with(await client.reconnect(server, spent[-1]))
            await client.save()
            await replay(client, spent, stage.shared)

    counter, token = PROOFS
    await together(*map(play, [(counter, counter, counter), (token, token, token), (counter, token, counter)]))


async def replay(client: Client, spent: Iterable[Proof], servers: Iterable[Server]) -> None:
    """Require that each of these servers refuses each of these proofs."""
    for server in servers:
        for proof in spent:
            call = client.reconnect(server, proof)
            await client.require_refusal(rules.PROOF_ONCE, call, f"a replay of {proof}", Reason.REPLAY_DETECTED)


@scene(rules.PROOF_ONCE)
async def other_stale_proofs(script: Script) -> None:
    """A counter that a later one has voided, and a replay after the client has left."""
    stage = script.stage

    async def voided() -> None:
        client = await Client.at(script, stage.home)
        lost = client.counter()
        await client.move(Client.reconnect, stage.home)
        await replay(client, [lost], stage.places)

    async def after_a_close(new_proof: NewProof) -> None:
        client = await Client.at(script, stage.home)
        proof = new_proof(client)
        await client.continue_with(await client.reconnect(stage.home, proof))
        await client.use(client.handle, "close")
        for server in stage.places:
            outcome = await outcome_of(client.reconnect(server, proof))
            client.judge_refusal(rules.PROOF_ONCE, outcome, f"a replay of {proof}", Reason.REPLAY_DETECTED)

    await together(voided(), *map(after_a_close, PROOFS))


@scene(rules.PROOF_ONCE)
async def many_tokens(script: Script) -> None:
    """A session spends tokens until it gets no more. It must not have made room by forgetting the first one."""
    server = script.stage.third
    client = await Client.at(script, server)
    tokens = [client.token() for _ in range(TOKENS_TRIED)]
    try:
        for token in tokens:
            await client.get_and_reconnect(server, token)
    except Refusal as refusal:
        if not refusal.rejects_with(Reason.TOKENS_EXHAUSTED):
            raise
    outcome = await outcome_of(client.reconnect(server, tokens[0]))
    client.judge_refusal(rules.PROOF_ONCE, outcome, f"a replay of {tokens[0]}", Reason.REPLAY_DETECTED)


@scene(rules.SAME_LIFE, rules.PROOF_UNSPENT)
async def earlier_life(script: Script) -> None:
    """A client logs in again between the `get` and the `reconnect` of another request."""

    async def play(server: Server, new_proof: NewProof) -> None:
        client = await Client.at(script, script.stage.home)
        of_first_life = new_proof(client)
        await client.continue_with(await client.reconnect(script.stage.home, of_first_life))
        verified = await client.get(server)
        await client.move(Client.login, script.stage.home)
        proof = new_proof(client)
        call = client.reconnect(server, proof, verified)
        await client.require_refusal(rules.SAME_LIFE, call, "a reconnect to an earlier life", Reason.SESSION_TERMINATED)
        await client.expect_unspent(server, of_first_life)
        await client.expect_unspent(server, proof)

    await together(*(play(server, new_proof) for server in script.stage.places for new_proof in PROOFS))


@scene(rules.IF_UNCHANGED, rules.BLIND_WRITE, rules.PROOF_UNSPENT)
async def changed_value(script: Script) -> None:
    """The value changes after a `get`: by a save, or by the last value that the reconnect itself causes."""
    what = "a reconnect that has verified an older value"

    async def by_a_save(server: Server, new_proof: NewProof) -> None:
        client = await Client.at(script, script.stage.home)
        verified = await client.get(server)
        await client.save()
        proof = new_proof(client)
        call = client.reconnect(server, proof, verified, if_unchanged=True)
        await client.require_refusal(rules.IF_UNCHANGED, call, what, Reason.VERSION_MISMATCH)
        await client.expect_unspent(server, proof)

    async def by_a_last_value(server: Server) -> None:
        client = await Client.at(script, script.stage.home)
        await client.plan_release(has_last_value=True)
        outcome = await outcome_of(client.reconnect(server, if_unchanged=True))
        is_unchanged = isinstance(outcome, Refusal) or outcome.value == client.handle.value
        client.require(rules.IF_UNCHANGED, is_unchanged, f"{what} was accepted")

    async def before_a_write(server: Server) -> None:
        client = await Client.at(script, script.stage.home)
        await client.save()
        call = client.reconnect(server, value=client.new_value())
        await client.require_refusal(rules.BLIND_WRITE, call, f"the value of {what}", Reason.VERSION_MISMATCH)

    async def by_a_last_value_before_a_write(server: Server) -> None:
        client = await Client.at(script, script.stage.home)
        await client.plan_release(has_last_value=True)
        outcome = await outcome_of(client.reconnect(server, value=client.new_value()))
        await client.expect(rules.BLIND_WRITE, isinstance(outcome, Refusal), "a reconnect wrote over a last value")

    places = script.stage.places
    await together(
        *map(before_a_write, places),
        *map(by_a_last_value_before_a_write, places),
        *(by_a_save(server, new_proof) for server in places for new_proof in PROOFS),
        *map(by_a_last_value, places),
    )


@scene(rules.FREE_ID)
async def taken_id(script: Script) -> None:
    """A login with `replace=False` names a session that has a handle, and then one that has none."""
    what = "a login with replace=False for an id in use"

    async def play(server: Server) -> None:
        client = await Client.at(script, script.stage.home, replace=False)
        await client.require_refusal(rules.FREE_ID, client.login(server, replace=False), what, Reason.SESSION_EXISTS)
        await client.use(client.handle, "close")
        outcome = await outcome_of(client.login(server, replace=False))
        client.judge_refusal(rules.FREE_ID, outcome, what, Reason.SESSION_EXISTS)

    await together(*map(play, script.stage.places))


SCENES = [replays, other_stale_proofs, many_tokens, earlier_life, changed_value, taken_id]
