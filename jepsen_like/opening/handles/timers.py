"""A scene for each setting of `[sessions]`. Their cluster has short timers, which it gets from its cluster.conf.

`home` is embedded there and `second` is a worker, so each scene that involves a host is played with both.
"""

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable

from jepsen_like.opening.handles.api import Api
from jepsen_like.opening.handles.clients import Client, outcome_of
from jepsen_like.opening.handles.ends import ENDED, outlast
from jepsen_like.opening.handles.puppet import BINDING
from jepsen_like.opening.handles.script import Script, scene
from jepsen_like.opening.handles.servers import Refusal, Server
from jepsen_like.opening.handles.stage import CANARY_TTL_MS, LEASE_S, Cast, Part
from jepsen_like.opening.scenes import Missed, Turn, together
from jepsen_like.rules import handles as rules
from jepsen_like.rules.rule import Rule
from raftstore import InvalidArgument, Reason, Rejected, Session, SessionState
from raftstore.client.reading import session_from

TTL_DEFAULT_MS = round(2 * LEASE_S * 1_000)  # so that a stall which prevents a renewal also ends the canaries
TTL_MAX_MS = 2 * CANARY_TTL_MS
WINDOW_MS = 4_000
FREEZE_MS = 1_500
TOMBSTONE_MS = 5_000
CAST = Cast(
    "timers",
    [
        Part(is_embedded=True, options=("on_release", "no_veto")),
        Part(is_embedded=False, options=("on_release", "no_veto"), detaches=False),
        Part(is_embedded=True, options=("on_release", "on_arrival")),
    ],
    {
        "ttl_default_ms": TTL_DEFAULT_MS,
        "ttl_max_ms": TTL_MAX_MS,
        "reattach_window_ms": WINDOW_MS,
        "freeze_timeout_ms": FREEZE_MS,
        "tombstone_keep_ms": TOMBSTONE_MS,
    },
)

LATE_CLOSE_S = 2.5  # The TTL has not been renewed yet, and less than a window of it is left.
TAKEN_OVER = 12  # enough that each survivor gets some
ROOM = 5  # for new sessions, below `sessions_max`
LISTED_MAX = 1_000


async def at_both_hosts(script: Script, play: Callable[[Server, Server], Awaitable[None]]) -> None:
    """Play with the embedded host and with the worker. `play` also gets the other one."""
    embedded, worker = script.stage.home, script.stage.second
    await together(play(embedded, worker), play(worker, embedded))


def has_ended(session: Session) -> bool:
    """Return whether a session is a tombstone."""
    return session.state is SessionState.TERMINATED


# --- ttl_default_ms and ttl_max_ms ------------------------------------------------------------------------------------
@scene(rules.DEFAULT_TTL, rules.LASTING)
async def default_ttl(script: Script) -> None:
    """Hosts without a TTL serve clients for longer than the default. One client stays, and one roams first."""

    async def stay(server: Server, other: Server | None) -> None:
        client = await Client.at(script, server)
        _require_default_ttl(script, client.handle.session)
        if other is not None:
            await client.move(Client.reconnect, other)
        await together(outlast(client, TTL_DEFAULT_MS), watch_renewal(client, Api(script, server.node)))

    async def watch_renewal(client: Client, api: Api) -> None:
        first_ms = client.handle.session.expires_at_ms
        await api.wait_until(first_ms - TTL_DEFAULT_MS // 4)
        session = await api.call("get", client.id)
        left_ms = session.expires_at_ms - await api.now_ms()
        if session.expires_at_ms != first_ms and not has_ended(session):
            await client.expect(rules.DEFAULT_TTL, left_ms <= TTL_DEFAULT_MS, f"a renewal has given it {left_ms} ms")

    _require_default_ttl(script, await Api(script, "n2").create(ttl_ms=None))
    await together(at_both_hosts(script, stay), at_both_hosts(script, lambda server, _: stay(server, None)))


def _require_default_ttl(script: Script, session: Session) -> None:
    lasts_ms = session.expires_at_ms - session.created_at_ms
    problem = f"it expires after {lasts_ms} ms, and not {TTL_DEFAULT_MS}"
    script.require(rules.DEFAULT_TTL, lasts_ms == TTL_DEFAULT_MS, problem, session.session_id)


@scene(rules.LET_GO)
async def forgotten_handle(script: Script) -> None:
    """A program drops its handle without closing it."""

    async def play(server: Server, _: Server) -> None:
        api = Api(script, server.node)
        about = script.stage.new_id()
        session = session_from(await server.ask("login_and_forget", session_id=about))
        script.take.step(f"login by {server}, which keeps no reference to the handle", about)
        await api.expect_not_early(rules.LET_GO, session, session.expires_at_ms)
        await api.becomes(rules.LET_GO, about, has_ended, "it is renewed, although nothing references its handle")
        is_released = await api.eventually(lambda: server.ask("is_released", session_id=about))
        await script.expect(rules.LET_GO, is_released, "it has expired, but on_release was not called", about)

    await at_both_hosts(script, play)


@scene(rules.TTL_MAX)
async def longest_ttl(script: Script) -> None:
    """Each call that takes a TTL asks for the longest one, and for a millisecond more."""

    async def require_limit(what: str, about: str, call: Callable[[int], Awaitable[object]]) -> None:
        is_refused = await _exceeds_a_limit(call(TTL_MAX_MS + 1))
        script.require(rules.TTL_MAX, is_refused, f"{what} got a TTL above ttl_max_ms", about)
        is_refused = await _exceeds_a_limit(call(TTL_MAX_MS))
        script.require(rules.TTL_MAX, not is_refused, f"{what} was refused a TTL of ttl_max_ms", about)

    async def of_hosts(server: Server, other: Server) -> None:
        client = await Client.at(script, server)
        await require_limit("a reconnect", client.id, lambda ttl_ms: client.reconnect(other, ttl_ms=ttl_ms))
        await require_limit("a login", client.id, lambda ttl_ms: client.login(server, ttl_ms=ttl_ms))

    api = Api(script, "n2")
    session = await api.create(binding=BINDING)
    await require_limit("a renewal", session.session_id, lambda ttl_ms: api.change("renew", session, ttl_ms=ttl_ms))
    new_id = script.stage.new_id()
    await require_limit("a create", new_id, lambda ttl_ms: api.call("create", new_id, ttl_ms=ttl_ms))
    await at_both_hosts(script, of_hosts)


async def _exceeds_a_limit(call: Awaitable[object]) -> bool:
    """Return whether the call is refused for that reason, by its node or by the cluster."""
    try:
        await call
    except InvalidArgument:
        return True
    except (Rejected, Refusal) as refusal:
        if refusal.reason != Reason.LIMIT_EXCEEDED and not (isinstance(refusal, Refusal) and refusal.is_invalid):
            raise
        return True
    return False


# --- reattach_window_ms -----------------------------------------------------------------------------------------------
@scene(rules.WINDOW)
async def closed_handles(script: Script) -> None:
    """Handles are closed. One client stays away, one returns in time, and one leaves late in its session's TTL."""

    async def close(client: Client) -> Session:
        api = Api(script, client.handle.server.node)
        since_ms = await api.now_ms()
        await client.use(client.handle, "close")
        return await _window_begins(api, client.id, since_ms)

    async def stays_away(server: Server, other: Server) -> None:
        api = Api(script, server.node)
        client = await Client.at(script, server, ttl_ms=CANARY_TTL_MS)
        spent = client.counter()
        await client.continue_with(await client.reconnect(server, spent))
        session = await close(client)
        await outcome_of(client.reconnect(other, spent))  # Neither a replay nor a write may extend the window.
        await api.change("set_value", session, value=client.handle.session.value)
        await _window_runs_out(api, session, lambda: require_too_late(client, (server, other)))

    async def require_too_late(client: Client, servers: tuple[Server, Server]) -> None:
        for server in servers:
            outcome = await outcome_of(client.reconnect(server))
            client.judge_refusal(rules.WINDOW, outcome, "a reconnect after the reattach window", *ENDED)

    async def returns(server: Server, other: Server, *, elsewhere: bool) -> None:
        client = await Client.at(script, server, ttl_ms=CANARY_TTL_MS)
        session = await close(client)
        await client.move(Client.reconnect, other if elsewhere else server)
        await Api(script, server.node).wait_until(_end_of_window(session))
        outcome = await outcome_of(client.save())
        if isinstance(outcome, Refusal) and not outcome.rejects_with(*ENDED):
            raise outcome
        is_saved = not isinstance(outcome, Refusal)
        await client.expect(rules.WINDOW, is_saved, "it has ended with a window in which its client returned")

    async def leaves_late(server: Server, _: Server) -> None:
        client = await Client.at(script, server)
        await asyncio.sleep(client.handle.began_s + LATE_CLOSE_S - time.monotonic())
        session = await close(client)
        await Api(script, server.node).expect_not_early(rules.WINDOW, session, _end_of_window(session))

    async def play(server: Server, other: Server) -> None:
        returning = (returns(server, other, elsewhere=elsewhere) for elsewhere in (False, True))
        await together(stays_away(server, other), leaves_late(server, other), *returning)

    await at_both_hosts(script, play)


@scene(rules.WINDOW)
async def other_windows(script: Script) -> None:
    """A session is created without a binding, is moved to a node without `on_arrival`, or loses its worker."""
    api = Api(script, "n2")

    async def created() -> str:
        return (await api.create()).session_id

    async def moved() -> str:
        return (await api.change("migrate", await api.create(binding=BINDING), to="n1")).session_id

    async def of_a_killed_worker() -> str:
        async with script.own_worker(api.node) as worker:
            client = await Client.at(script, worker, ttl_ms=CANARY_TTL_MS)
            script.kill_worker(worker)
            return client.id

    async def play(lose_binding: Callable[[], Awaitable[str]]) -> None:
        since_ms = await api.now_ms()
        await _window_runs_out(api, await _window_begins(api, await lose_binding(), since_ms))

    await together(*map(play, (created, moved, of_a_killed_worker)))


async def _window_begins(api: Api, about: str, since_ms: int, rule: Rule = rules.WINDOW) -> Session:
    """Expect that a session is detached, as `rule` demands, and that it gets one window."""
    session = await api.becomes(rule, about, _has_no_client, "it was not detached, although it has no client")
    if has_ended(session):
        raise Missed(f"{about} has ended before its window was seen")
    await api.expect_timer(rules.WINDOW, about, session.reattach_by_ms, WINDOW_MS, since_ms)
    return session


def _has_no_client(session: Session) -> bool:
    return session.state in (SessionState.RECOVERING, SessionState.TERMINATED)


def _end_of_window(session: Session) -> int:
    assert session.reattach_by_ms is not None
    return session.reattach_by_ms


async def _window_runs_out(api: Api, session: Session, then: Callable[[], Awaitable[None]] | None = None) -> None:
    """Watch the end of a window. `then` runs at once, so it usually comes before the cluster has recorded that end."""
    await api.expect_not_early(rules.WINDOW, session, _end_of_window(session))
    await api.wait_until(_end_of_window(session))
    if then is not None:
        await then()
    await api.becomes(rules.WINDOW, session.session_id, has_ended, "it has outlived its reattach window")


# --- tombstone_keep_ms ------------------------------------------------------------------------------------------------
@scene(rules.TOMBSTONE, rules.FORGOTTEN)
async def tombstones(script: Script) -> None:
    """A session ends on request, and another by its TTL. Their ids are used again once they are forgotten."""
    api = Api(script, "n2")

    async def terminated() -> Session:
        session = await api.change("migrate", await api.create(binding=BINDING), to="n1")  # for a higher epoch
        session = await api.becomes(rules.FREEZE, session.session_id, _has_no_client, "it has stayed frozen")
        return await api.change("terminate", session, operator=True)

    async def expired() -> Session:
        session = await api.create(ttl_ms=1)
        return await api.becomes(rules.HANDLE_TTL, session.session_id, has_ended, "it has outlived its TTL")

    async def play(end: Callable[[], Awaitable[Session]]) -> None:
        since_ms = await api.now_ms()
        ended = await end()
        about = ended.session_id
        due_ms = await api.expect_timer(rules.TOMBSTONE, about, ended.expires_at_ms, TOMBSTONE_MS, since_ms)
        await api.expect_not_early(rules.TOMBSTONE, ended, due_ms)

        async def is_forgotten() -> bool:
            return await api.find(about) is None

        await script.expect(rules.TOMBSTONE, await api.eventually(is_forgotten), "it is never forgotten", about)
        new = await api.call("create", about)
        has_grown = new.state_version > ended.state_version and new.epoch > ended.epoch
        problem = f"its new life has version {new.state_version} and epoch {new.epoch}, which it has had before"
        script.require(rules.FORGOTTEN, has_grown, problem, about)

    await together(play(terminated), play(expired))


# --- sessions_max -----------------------------------------------------------------------------------------------------
@scene(rules.SESSIONS_MAX, turn=Turn.ALONE)
async def full_cluster(script: Script) -> None:
    """Both hosts log clients in until the cluster is full. A client from before can still roam."""
    stage = script.stage
    earlier = await Client.at(script, stage.home, ttl_ms=CANARY_TTL_MS)
    before = await _count_sessions(script)
    limit = before + ROOM
    async with stage.settings({"sessions.sessions_max": limit}):
        admitted = []
        for server in itertools.islice(itertools.cycle((stage.home, stage.second)), limit + 1):
            client = Client(script)
            if await _exceeds_a_limit(client.login(server, ttl_ms=CANARY_TTL_MS)):
                break
            admitted.append(client)
        count = await _count_sessions(script)
        client.require(rules.SESSIONS_MAX, count <= limit, f"the cluster has {count} sessions, but may have {limit}")
        problem = f"it was refused after {before} + {len(admitted)} sessions, although the cluster may have {limit}"
        client.require(rules.SESSIONS_MAX, len(admitted) >= ROOM, problem)
        is_refused = await _exceeds_a_limit(earlier.move(Client.reconnect, stage.second))
        earlier.require(rules.SESSIONS_MAX, not is_refused, "its reconnect was refused, although it needs no room")


async def _count_sessions(script: Script) -> int:
    """Count the sessions and the tombstones. Only a scene adds any, so the count can only shrink meanwhile."""
    found: list[Session] = []
    async with script.stage.nodes.client("n2") as api:
        while page := await api.list_sessions(limit=LISTED_MAX, after=found[-1].session_id if found else None):
            found += page
    return len(found)


# --- freeze_timeout_ms ------------------------------------------------------------------------------------------------
@scene(rules.FREEZE, turn=Turn.ALONE)
async def stalled_move(script: Script) -> None:
    """A session is moved to a node that is paused, and nobody takes over."""
    api = Api(script, "n2")
    async with script.stage.settings({"takeover": "manual"}):
        await script.lead(api.node)
        session = await api.create(binding=BINDING)
        about = session.session_id
        since_ms = await api.now_ms()
        async with script.paused("n3"):
            frozen = await api.change("migrate", session, to="n3")
            due_ms = await api.expect_timer(rules.FREEZE, about, frozen.freeze_by_ms, FREEZE_MS, since_ms)
            await api.expect_not_early(rules.FREEZE, frozen, due_ms)
            await _window_begins(api, about, due_ms, rules.FREEZE)


# --- detach_after_takeover --------------------------------------------------------------------------------------------
@scene(rules.TAKEOVER, turn=Turn.ALONE)
async def taken_over(script: Script) -> None:
    """A node is paused, and its clients stay away. One survivor is set to detach what it takes over, and one is not."""
    api = Api(script, "n2")
    await script.lead(api.node)
    clients = await together(*(Client.at(script, script.stage.third, ttl_ms=CANARY_TTL_MS) for _ in range(TAKEN_OVER)))
    since_ms = await api.now_ms()
    async with script.paused("n3"):
        taken = [
            await api.becomes(rules.TAKEOVER, client.id, lambda found: found.owner != "n3", "nobody has taken it over")
            for client in clients
        ]
        detached, kept = ([one.session_id for one in taken if one.owner == node] for node in ("n1", "n2"))
        if not detached or not kept:
            raise Missed("one node has taken all sessions over")
        await together(*(_window_begins(api, about, since_ms, rules.TAKEOVER) for about in detached))
        await api.wait_until(await api.now_ms() + WINDOW_MS // 2)  # twice as long as a node waits before it detaches
        for about in kept:
            is_attached = (await api.call("get", about)).state is SessionState.ATTACHED
            await script.expect(rules.TAKEOVER, is_attached, "it was detached, against detach_after_takeover", about)


SCENES = [
    default_ttl,
    forgotten_handle,
    longest_ttl,
    closed_handles,
    other_windows,
    tombstones,
    full_cluster,
    stalled_move,
    taken_over,
]
