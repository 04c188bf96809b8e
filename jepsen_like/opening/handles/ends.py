"""Scenes in which a session ends while its node and its server are healthy."""

import asyncio
import time
from collections.abc import Iterable

from jepsen_like.opening.handles.clients import SLOW_RELEASE_S, Client, outcome_of
from jepsen_like.opening.handles.messages import Sight, Told, fields_of
from jepsen_like.opening.handles.puppet import HOST_TTL_MS, KICK
from jepsen_like.opening.handles.script import Script, scene
from jepsen_like.opening.handles.servers import Handle, Server, eventually
from jepsen_like.opening.handles.stage import LEASE_S
from jepsen_like.opening.scenes import Missed, together
from jepsen_like.rules import handles as rules
from raftstore import Reason

TTL_MS = 1_000
LONG_TTL_MS = 600_000  # shorter than the default, which a wrong renewal would set
ROUNDING_S = 0.05  # Cluster time counts whole milliseconds, on another clock.
ENDED = (Reason.SESSION_TERMINATED, Reason.SESSION_EXPIRED, Reason.SESSION_NOT_FOUND)


@scene(rules.END_WAITS, rules.KICK_REASON, rules.FINAL, rules.NO_RETURN)
async def ends(script: Script) -> None:
    """Each server ends a session whose release is quick, and one whose release is slow. Another client logs out."""
    stage = script.stage

    async def end(server: Server, takes_s: float) -> None:
        client = await Client.at(script, stage.home)
        await client.plan_release(takes_s=takes_s)
        await kick(client, server)
        await client.expect_told(client.handle, Told(KICK, is_final=True))
        await require_no_return(client, stage.places)

    async def log_out() -> None:
        client = await Client.at(script, stage.home)
        await client.use(client.handle, "logout")
        await client.wait_for_release()
        await client.expect_told(client.handle, Told("LOGOUT", is_final=True))
        await require_no_return(client, stage.places)

    await together(log_out(), *(end(server, takes_s) for server in stage.places for takes_s in (0.0, SLOW_RELEASE_S)))


@scene(rules.NAMED_LIFE)
async def end_of_one_life(script: Script) -> None:
    """`end` gets the Session of a life that a login has replaced, and then that of a life which has roamed."""
    stage = script.stage

    async def play(server: Server) -> None:
        client = await Client.at(script, stage.home)
        earlier = await client.get(server)
        await client.move(Client.login, stage.home)
        await server.ask("end", session=fields_of(earlier))
        client.step(f"end by {server}, of the earlier life: returned")
        await client.expect_live(rules.NAMED_LIFE, "an earlier life was ended")
        current = await client.get(server)
        await client.move(Client.reconnect, stage.third)
        await client.end(server, current)

    await together(*map(play, stage.places))


async def kick(client: Client, server: Server) -> None:
    """End a session that has a live handle, and expect that the handle hears why."""
    await client.confirm_live()
    await client.end(server)
    reason = (await client.look(client.handle)).reason
    await client.expect(rules.KICK_REASON, reason == KICK, f"{client.handle} has ended with {reason}, and not {KICK}")


async def require_no_return(client: Client, servers: Iterable[Server]) -> None:
    """Require that none of these servers can reconnect a session that has ended."""
    for server in servers:
        outcome = await outcome_of(client.reconnect(server))
        client.judge_refusal(rules.NO_RETURN, outcome, "a reconnect of an ended session", *ENDED)


@scene(rules.HANDLE_TTL, rules.NO_RETURN)
async def expiry(script: Script) -> None:
    """A session's TTL expires. It is that of the login, or that of a reconnect at another node."""
    stage = script.stage

    async def of_a_login() -> None:
        await _outlive_ttl(await Client.at(script, stage.home, ttl_ms=TTL_MS), stage.second)

    async def of_a_reconnect() -> None:
        client = await Client.at(script, stage.home)
        await client.continue_with(await client.reconnect(stage.second, ttl_ms=TTL_MS))
        await _outlive_ttl(client, stage.second)

    await together(of_a_login(), of_a_reconnect())


@scene(rules.LASTING)
async def kept_alive(script: Script) -> None:
    """A host with a TTL and `keep_alive` starts a session, and a host with only the TTL continues it."""
    async with script.own_worker("n1", "ttl_ms", "keep_alive") as first, script.own_worker("n2", "ttl_ms") as second:
        client = await Client.at(script, first)
        await client.move(Client.reconnect, second)
        await outlast(client, HOST_TTL_MS)


async def outlast(client: Client, ttl_ms: int) -> None:
    """Expect that the client's handle lives longer than this TTL."""
    sight = await watch(client, client.handle, until_s=client.handle.began_s + 1.5 * ttl_ms / 1_000)
    await client.expect(rules.LASTING, sight.is_live, f"{client.handle} has ended with {sight.reason}")


@scene(rules.DEADLINE)
async def deadlines(script: Script) -> None:
    """A session with a deadline reconnects at another node."""
    client = await Client.at(script, script.stage.home, ttl_ms=LONG_TTL_MS)
    deadline_ms = client.handle.session.expires_at_ms
    await client.move(Client.reconnect, script.stage.second)
    moved_ms = client.handle.session.expires_at_ms - deadline_ms
    client.require(rules.DEADLINE, not moved_ms, f"the reconnect has moved its deadline by {moved_ms} ms")


async def _outlive_ttl(client: Client, returns_at: Server) -> None:
    """If its node is paused at the expiry, a handle lasts until its deadline. So only a lease later is it overdue."""
    expired_s = client.handle.began_s + TTL_MS / 1_000 + ROUNDING_S
    sight = await watch(client, client.handle, until_s=expired_s + LEASE_S)
    if not sight.is_live and (await _with_reason(client.handle)).has_lapsed:
        raise Missed(f"{client.handle} has lapsed before its TTL")
    late_s = sight.live_s - expired_s
    await client.expect(rules.HANDLE_TTL, late_s <= LEASE_S, f"{client.handle} was live {late_s:.1f} s after its TTL")
    await asyncio.sleep(expired_s - time.monotonic())
    is_accepted = await _is_reconnected(client, returns_at)
    await client.expect(rules.NO_RETURN, not is_accepted, "a reconnect after the TTL was accepted")


async def _with_reason(handle: Handle) -> Sight:
    """An embedded handle notices its expiry by itself, and gets the reason a moment later."""

    async def has_reason() -> bool:
        return (await handle.look()).reason is not None

    await eventually(has_reason, f"{handle} gets a reason")
    return await handle.look()


async def _is_reconnected(client: Client, server: Server) -> bool:
    """A node opens no handle beyond the TTL, so a reconnect that the cluster has accepted may show only in a read."""
    outcome = await outcome_of(client.reconnect(server))
    if isinstance(outcome, Handle):
        return True
    if outcome.rejects_with(*ENDED):
        return False
    session = await client.get(server)
    if session.binding is None or session.state_version == client.handle.session.state_version:
        raise outcome
    return True


async def watch(client: Client, handle: Handle, until_s: float) -> Sight:
    """Return the sight of a handle once it has ended, or has been live after this time."""

    async def is_decided() -> bool:
        sight = await handle.look()
        return not sight.is_live or sight.live_s > until_s

    await eventually(is_decided, f"{handle} ends")
    return await client.look(handle)


SCENES = [ends, end_of_one_life, expiry, deadlines]
OF_WORKERS = [kept_alive]
