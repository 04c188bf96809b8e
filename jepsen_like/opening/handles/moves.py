"""Scenes in which a session gets its next handle, or its server forks. Nothing fails but a release."""

from contextlib import suppress

from jepsen_like.opening.handles.clients import PROOFS, SLOW_RELEASE_S, WAYS, Client, NewProof, Way, moved, outcome_of
from jepsen_like.opening.handles.messages import Told
from jepsen_like.opening.handles.script import Script, scene
from jepsen_like.opening.handles.servers import Handle, Refusal, Server
from jepsen_like.opening.scenes import Turn, together
from jepsen_like.rules import handles as rules
from raftstore import Reason

SAVES_AT_ONCE = 3
STEADY_SAVES_MAX = 200  # far more than fit into one move


@scene(rules.ONE_HANDLE, rules.FENCING, rules.SAVED_VALUE)
async def roaming(script: Script) -> None:
    """A client saves, and turns up at the same server, at its neighbor, at each other node, and back home."""
    stage = script.stage

    async def roam(way: Way) -> None:
        client = await Client.at(script, stage.home)
        for server in (*stage.shared, stage.neighbor, stage.home):
            await together(*(client.save() for _ in range(SAVES_AT_ONCE)))
            await client.confirm_live()
            await client.move(way, server)

    await together(*map(roam, WAYS))


@scene(rules.SAVED_VALUE)
async def values_of_a_reconnect(script: Script) -> None:
    """A reconnect brings a value, follows a close, or meets a handle whose saves keep overlapping."""

    async def keep_saving(client: Client) -> None:
        with suppress(Refusal):
            for _ in range(STEADY_SAVES_MAX):
                await client.save()

    async def play(server: Server) -> None:
        client = await Client.at(script, script.stage.home)
        new, *_ = await together(client.reconnect(server), *(keep_saving(client) for _ in range(SAVES_AT_ONCE * 2)))
        await client.continue_with(new)
        await client.continue_with(await client.reconnect(script.stage.home, value=client.new_value()))
        await client.save()
        await client.use(client.handle, "close")
        await client.move(Client.reconnect, server)

    await together(*map(play, script.stage.places))


@scene(rules.RELEASE_FIRST, turn=Turn.FIRST)
async def slow_hand_over(script: Script) -> None:
    """Another node asks for the next handle, and `on_release` of the old one takes its time.

    A node that does not wait for releases may spin for good if it is asked for its own session, so that comes later.
    """

    async def play(way: Way) -> None:
        client = await Client.at(script, script.stage.home)
        await client.plan_release(takes_s=SLOW_RELEASE_S)
        await client.move(way, script.stage.second)

    await together(*map(play, WAYS))


@scene(rules.RELEASE_FIRST, rules.END_REASON, rules.NEXT_NODE, rules.FINAL)
async def slow_release(script: Script) -> None:
    """The next handle is asked for, and `on_release` of the old one takes its time. It may have begun at a close."""

    async def play(way: Way, server: Server, closes: bool) -> None:
        client = await Client.at(script, script.stage.home)
        await client.plan_release(takes_s=SLOW_RELEASE_S)
        old = client.handle
        closing = [client.use(client.handle, "close")] if closes else []
        await together(*closing, client.move(way, server))
        if not closes:  # Otherwise either call may have ended it.
            await client.expect_told(old, _due_after(way, old, server))

    places = script.stage.places
    await together(*(play(way, server, closes) for way in WAYS for server in places for closes in (False, True)))


def _due_after(way: Way, old: Handle, server: Server) -> Told:
    """Return what a handle says when its client has got the next one at this server."""
    if way is Client.login:
        return Told("NEW_LOGIN", is_final=True)
    return Told("REPLACED") if server.node == old.server.node else moved("ROAM", server.node)


@scene(rules.LAST_VALUE)
async def last_values(script: Script) -> None:
    """`on_release` returns a value, quickly or slowly, at a move or at a close."""

    async def play(server: Server, takes_s: float, closes: bool) -> None:
        client = await Client.at(script, script.stage.home)
        await client.save()
        await client.plan_release(takes_s=takes_s, has_last_value=True)
        if closes:
            await client.use(client.handle, "close")
        await client.move(Client.reconnect, server)

    variants = [(takes_s, closes) for takes_s in (0.0, SLOW_RELEASE_S) for closes in (False, True)]
    await together(*(play(server, *variant) for server in script.stage.places for variant in variants))


@scene(rules.VETO, rules.VETO_REASON, rules.ISOLATION)
async def failed_release(script: Script) -> None:
    """`on_release` fails during a reconnect, a login or an end. A later reconnect has the refused one's proof."""
    stage = script.stage

    async def vetoed() -> Client:
        client = await Client.at(script, stage.home)
        await client.plan_release(fails=True)
        return client

    async def judge(client: Client, outcome: object, what: str) -> None:
        sight = await client.look(client.handle)
        await client.plan_release()
        if isinstance(outcome, Refusal) and not sight.releases:
            raise outcome
        await client.expect(rules.VETO, isinstance(outcome, Refusal), f"{what} succeeded, although on_release failed")
        assert isinstance(outcome, Refusal)
        if outcome.reason not in (Reason.NOT_RELEASED, Reason.OWNERSHIP_CONFLICT):
            raise outcome
        is_named = outcome.reason == Reason.NOT_RELEASED
        await client.expect(rules.VETO_REASON, is_named, f"{what} heard {outcome.reason} after a veto")

    async def reconnect(server: Server, new_proof: NewProof) -> None:
        client = await vetoed()
        proof = new_proof(client)
        outcome = await outcome_of(client.reconnect(server, proof))
        await judge(client, outcome, "a reconnect")
        if isinstance(outcome, Refusal) and not outcome.may_have_happened:
            await client.expect_unspent(server, proof)

    async def login(server: Server) -> None:
        client = await vetoed()
        await judge(client, await outcome_of(client.login(server)), "a login")

    async def end(server: Server) -> None:
        client = await vetoed()
        await judge(client, await outcome_of(client.end(server)), "end")

    bystanders = [await Client.at(script, server) for server in (stage.home, stage.neighbor)]
    try:
        await together(
            *(reconnect(server, new_proof) for server in stage.places for new_proof in PROOFS),
            *map(login, stage.places),
            *map(end, stage.places),
        )
    finally:
        await together(*(one.expect_live(rules.ISOLATION, "another session's release failed") for one in bystanders))


@scene(rules.STALE_HANDLE, rules.STAYS_ENDED)
async def stale_handles(script: Script) -> None:
    """A handle is used after the next one has begun, and after its session has come back to its server."""

    async def play(way: Way, server: Server) -> None:
        client = await Client.at(script, script.stage.home)
        old = client.handle
        for place in (server, script.stage.home):
            await client.move(way, place)
            await use_stale_handle(client, old)

    await together(*(play(way, server) for way in (Client.reconnect, Client.login) for server in script.stage.places))


async def use_stale_handle(client: Client, old: Handle) -> None:
    """Require that a handle whose successor has begun is not live, and can do nothing to its session."""
    sight = await client.look(old)
    client.require(rules.STAYS_ENDED, not sight.is_live, f"{old} is live again")
    saved = await outcome_of(client.use(old, "save", value="stale", timeout_ms=None))
    client.require(rules.STALE_HANDLE, isinstance(saved, Refusal), f"{old} has ended, but its save succeeded")
    logged_out = await outcome_of(client.use(old, "logout"))
    client.require(rules.STALE_HANDLE, isinstance(logged_out, Refusal), f"{old} has ended, but its logout succeeded")
    await client.use(old, "close")
    await client.expect_live(rules.STALE_HANDLE, f"the calls of {old}")
    session = await client.get(client.handle.server)
    client.require(rules.STALE_HANDLE, session.value != b"stale", f"the refused save of {old} has changed the value")


@scene(rules.FORK)
async def forked_server(script: Script) -> None:
    """A server forks, and its child checks a handle that is live in the parent."""
    client = await Client.at(script, script.stage.third)
    is_live = await client.handle.ask("is_live_in_a_child")
    client.step(f"{client.handle} is {'live' if is_live else 'not live'} in a forked child")
    await client.confirm_live()
    client.require(rules.FORK, not is_live, f"{client.handle} was live in two processes")


SCENES = [
    slow_hand_over,
    roaming,
    values_of_a_reconnect,
    slow_release,
    last_values,
    failed_release,
    stale_handles,
    forked_server,
]
