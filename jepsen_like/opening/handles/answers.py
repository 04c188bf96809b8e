"""Scenes of what a host tells its program and its operator: listings, bad arguments, promises and the audit trail."""

import itertools
import time
from collections import Counter
from collections.abc import Awaitable

from jepsen_like.checkers import trail
from jepsen_like.history import Event
from jepsen_like.opening.handles.api import Api
from jepsen_like.opening.handles.clients import WAYS, Client, Proof, outcome_of
from jepsen_like.opening.handles.puppet import BINDING
from jepsen_like.opening.handles.script import Script, scene
from jepsen_like.opening.handles.servers import Refusal, Server
from jepsen_like.opening.scenes import Missed, together
from jepsen_like.rules import handles as rules

TOO_LONG = "v" * 513  # for a value
PROMISE_MS = 800


@scene(rules.LISTING)
async def listings(script: Script) -> None:
    """Each server lists sessions that another node has just begun, closed and ended. A longer id is not among them."""
    stage = script.stage
    prefix = f"{stage.new_id()}/"
    live, closed, ended, _ = [
        await Client.at(script, stage.third, session_id=session_id)
        for session_id in (f"{prefix}live", f"{prefix}closed", f"{prefix}ended", f"{prefix[:-1]}x")
    ]
    await closed.use(closed.handle, "close")
    await ended.use(ended.handle, "logout")
    for server in stage.shared:
        listed = await server.ask("sessions", prefix=prefix)
        live.step(f"sessions by {server} with the prefix {prefix}: {listed}")
        live.require(rules.LISTING, list(listed) == [closed.id, live.id], f"{server} has listed {list(listed)}")
        await live.expect(rules.LISTING, not any(listed.values()), f"{server} has called a healthy owner lost")


@scene(rules.BAD_ARGUMENT)
async def bad_arguments(script: Script) -> None:
    """Calls with invalid arguments name a session that has a handle."""

    async def play(server: Server) -> None:
        client = await Client.at(script, script.stage.home)

        async def require_invalid(what: str, call: Awaitable[object]) -> None:
            outcome = await outcome_of(call)
            if isinstance(outcome, Refusal) and not outcome.is_invalid:
                raise outcome
            client.require(rules.BAD_ARGUMENT, isinstance(outcome, Refusal), f"{what} was accepted")

        await require_invalid("a reconnect without a proof", client.reconnect(server, Proof()))
        await require_invalid("a reconnect with two proofs", client.reconnect(server, Proof(1, "one")))
        await require_invalid("a reconnect with too long a value", client.reconnect(server, value=TOO_LONG))
        await require_invalid("a login with too long a value", client.login(server, value=TOO_LONG))
        await require_invalid("a login with a TTL of 0", client.login(server, ttl_ms=0))
        await require_invalid("too long a save", client.use(client.handle, "save", value=TOO_LONG, timeout_ms=None))
        await client.expect_live(rules.BAD_ARGUMENT, "calls with invalid arguments")
        is_same = (await client.get(server)).state_version == client.handle.session.state_version
        await client.expect(rules.BAD_ARGUMENT, is_same, "calls with invalid arguments have changed it")

    await together(*map(play, script.stage.places))


@scene(rules.PROMISE_OR_HANDLE)
async def promised_session(script: Script) -> None:
    """A node promises a session to a low-level caller. A host reconnects it at once, and the caller asks again."""

    async def promised_until_s(node: str, client: Client) -> float | None:
        asked_s = time.monotonic()
        async with script.stage.nodes.client(node) as api:
            answer = await api.promise(client.id, for_ms=PROMISE_MS)
        client.step(f"promise at {node}: {answer}", asked_s)
        return asked_s + answer["valid_ms"] / 1_000 if answer["owns"] or answer["valid_ms"] else None

    async def play(server: Server) -> None:
        node = script.stage.home.node
        session = await Api(script, node).create(binding=BINDING)
        client = Client(script, session.session_id)
        until_s = await promised_until_s(node, client)
        if until_s is None or until_s <= time.monotonic():
            raise Missed(f"{node} promised nothing")
        handle = await client.reconnect(server, verified=session)
        early_ms = (until_s - handle.began_s) * 1_000
        client.require(rules.PROMISE_OR_HANDLE, early_ms <= 0, f"{handle} began {early_ms:.0f} ms within a promise")
        is_promised = await promised_until_s(server.node, client) is not None
        if (await client.look(handle)).is_live:
            client.require(rules.PROMISE_OR_HANDLE, not is_promised, f"it was promised while {handle} was live")

    await together(*map(play, script.stage.places))


@scene(rules.EXPLAINED, rules.PREVIOUS_OWNER)
async def audited_life(script: Script) -> None:
    """A client saves, moves in each way, closes its handle, and is ended. Each of its versions needs one event."""
    stage = script.stage
    api = Api(script, stage.home.node)
    async with stage.nodes.client(api.node) as node:
        after = (await node.status())["event_seq"]
    client = await Client.at(script, stage.home)
    first = client.handle.session.state_version
    for way in WAYS:
        for server in reversed(stage.places):
            await client.save()
            await client.move(way, server)
    await client.use(client.handle, "close")
    await client.end(stage.second)
    last = (await api.call("get", client.id)).state_version
    events: list[Event] = []

    async def has_the_end() -> bool:
        async with stage.nodes.client(api.node) as node:
            events[:] = [dict(event) async for event in node.events(after, follow=False)]
        return any((event.get("session_id"), event.get("state_version")) == (client.id, last) for event in events)

    await api.eventually(has_the_end)
    if any(event["event"] == "AuditGap" for event in events):
        raise Missed(f"{api.node} has caught up from a snapshot")
    own = [event for event in filter(trail.is_transition, events) if event["session_id"] == client.id]
    counts = Counter(event["state_version"] for event in own if event["node"])
    for version in range(first, last + 1):
        problem = f"version {version} has {counts[version]} audit events that say which node asked"
        client.require(rules.EXPLAINED, counts[version] == 1, problem)
    for before, event in itertools.pairwise(own):
        if event["owner"] != before["owner"] and event["from_state"] is not None:
            named = trail.previous_owner_in(event)
            problem = f"version {event['state_version']} has left {before['owner']}, but its event names {named}"
            client.require(rules.PREVIOUS_OWNER, named == before["owner"], problem)


SCENES = [listings, bad_arguments, promised_session, audited_life]
