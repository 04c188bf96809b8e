"""Scenes of `on_release` and `on_arrival` that need the cluster of `timers.py`: its options, or its short TTL."""

import asyncio
import itertools
import time
from collections.abc import Sequence

from jepsen_like.opening.handles.api import Api
from jepsen_like.opening.handles.clients import SLOW_RELEASE_S, Client, moved, outcome_of
from jepsen_like.opening.handles.ends import ROUNDING_S
from jepsen_like.opening.handles.races import HELD_UP_MAX_S
from jepsen_like.opening.handles.script import Script, scene
from jepsen_like.opening.handles.servers import Handle, Refusal, Server
from jepsen_like.opening.handles.stage import CANARY_TTL_MS
from jepsen_like.opening.handles.timers import at_both_hosts, has_ended
from jepsen_like.opening.scenes import Missed, Turn, together
from jepsen_like.rules import handles as rules
from jepsen_like.rules.rule import Rule
from raftstore import Reason, Session

RELEASE_LIMIT_S = 3.0  # as the manual says
HANG_S = 60.0
PATIENT_MS = 20_000

CROWD = 70
TURN_S = 0.1  # The whole queue then outlasts a TTL.
OVERTAKERS_MAX = 45  # releases that may finish while a client is unserved. Three seconds of them are 30.
SILENCE_MAX_S = 0.4  # After a longer time without progress, a host may take the callbacks for independent.


@scene(rules.NO_VETO, rules.RELEASE_LIMIT)
async def no_veto(script: Script) -> None:
    """`on_release` fails or hangs at a host with `release_veto=False`, and its client reconnects."""

    async def fails(server: Server, other: Server) -> None:
        client = await Client.at(script, server)
        await client.plan_release(fails=True)
        await _reconnect_without_a_veto(client, other, rules.NO_VETO)

    async def hangs(server: Server, other: Server) -> None:
        client = await Client.at(script, server, ttl_ms=CANARY_TTL_MS)
        await client.handle.ask("plan_release", takes_s=HANG_S, queues=False, fails=False, last_value=None)
        client.step(f"on_release of {client.handle} is set up to hang")
        await client.confirm_live()
        began_s = time.monotonic()
        await _reconnect_without_a_veto(client, other, rules.RELEASE_LIMIT)
        waited_s = client.handle.began_s - began_s
        problem = f"{client.handle} began after on_release had had only {waited_s:.1f} s"
        await client.expect(rules.RELEASE_LIMIT, waited_s >= RELEASE_LIMIT_S - ROUNDING_S, problem)

    await together(at_both_hosts(script, fails), at_both_hosts(script, hangs))


async def _reconnect_without_a_veto(client: Client, server: Server, rule: Rule) -> None:
    """A node says NOT_RELEASED also if it is tired of waiting, so only a second refusal convicts."""
    for _ in range(2):
        outcome = await outcome_of(client.reconnect(server, timeout_ms=PATIENT_MS))
        if not isinstance(outcome, Refusal) or outcome.reason != Reason.NOT_RELEASED:
            break
    if isinstance(outcome, Refusal) and outcome.reason != Reason.NOT_RELEASED:
        raise outcome
    await client.expect(rule, not isinstance(outcome, Refusal), "on_release keeps its client out, without a veto")
    assert not isinstance(outcome, Refusal)
    await client.continue_with(outcome)


@scene(rules.LAST_VALUE, rules.RELEASE_FIRST, rules.NEXT_NODE)
async def migration(script: Script) -> None:
    """An operator moves a session with a slow release to an embedded host that has `on_arrival`."""
    target = script.stage.third

    async def play(server: Server, _: Server) -> None:
        client = await Client.at(script, server, ttl_ms=CANARY_TTL_MS)
        await client.plan_release(takes_s=SLOW_RELEASE_S, has_last_value=True)
        await Api(script, server.node).change("migrate", client.handle.session, to=target.node)
        old = client.handle
        await client.move(Client.arrival, target)
        await client.expect_told(old, moved("MIGRATION", target.node))

    await at_both_hosts(script, play)


@scene(rules.ONE_RETRY, rules.FENCING, rules.LAST_VALUE)
async def refused_value(script: Script) -> None:
    """A last value makes a reconnect with `value=` fail. Its client tries again, or leaves it to `on_arrival`."""
    stage = script.stage

    async def refused(owner: Server, server: Server) -> tuple[Client, Session]:
        client = await Client.at(script, owner, ttl_ms=CANARY_TTL_MS)
        await client.plan_release(has_last_value=True)
        outcome = await outcome_of(client.get_and_reconnect(server, value=client.new_value()))
        await client.expect(rules.BLIND_WRITE, isinstance(outcome, Refusal), "a reconnect wrote over a last value")
        assert isinstance(outcome, Refusal)
        if outcome.reason != Reason.VERSION_MISMATCH:
            raise outcome
        session = await client.get(server)
        is_saved = session.value != client.handle.session.value
        await client.expect(rules.ONE_RETRY, is_saved, "the call has returned before the last value was saved")
        return client, session

    async def retries(owner: Server, server: Server) -> None:
        client, session = await refused(owner, server)
        outcome = await outcome_of(client.reconnect(server, verified=session, value=client.new_value()))
        if isinstance(outcome, Refusal) and outcome.reason != Reason.VERSION_MISMATCH:
            raise outcome
        await client.expect(rules.ONE_RETRY, isinstance(outcome, Handle), "the retry has failed too")
        assert isinstance(outcome, Handle)
        await client.continue_with(outcome)

    async def stays_away(server: Server) -> None:
        client, _ = await refused(stage.third, server)
        await client.move(Client.arrival, stage.third)

    pairs = itertools.product(stage.shared, repeat=2)
    await together(*itertools.starmap(retries, pairs), stays_away(stage.second), stays_away(stage.third))


@scene(rules.NOT_TAKEN, rules.FENCING, rules.LAST_VALUE, turn=Turn.ALONE)
async def paused_taker(script: Script) -> None:
    """A node is paused during the release that it has asked for. It wakes when the owner serves the session again."""
    owner, taker = script.stage.third, script.stage.second
    api = Api(script, owner.node)
    await script.lead(owner.node)
    client = await Client.at(script, owner, ttl_ms=CANARY_TTL_MS)
    await client.plan_release(takes_s=HELD_UP_MAX_S, has_last_value=True)
    call = asyncio.ensure_future(outcome_of(client.get_and_reconnect(taker)))
    try:
        await client.wait_for_release()
        async with script.paused(taker.node):
            version = (await client.get(owner)).state_version
            sight = await client.look(client.handle)
            if version != client.handle.session.state_version or sight.has_lapsed or sight.released_s is not None:
                raise Missed(f"{taker.node} may have taken the session before its pause")
            await client.handle.ask("hurry_release")
            has_arrived = await api.eventually(lambda: owner.ask("arrival", session_id=client.id))
            await client.expect(rules.NOT_TAKEN, has_arrived, "nobody has taken it, but its owner does not serve it")
            await client.move(Client.arrival, owner)
    finally:
        outcome = await call
    if isinstance(outcome, Handle):
        await client.continue_with(outcome)


@scene(rules.SERVED_IN_LINE, rules.RENEWED_IN_LINE, turn=Turn.ALONE)
async def crowded_drain(script: Script) -> None:
    """Both hosts' nodes are drained while their releases queue for a lock, for longer than a TTL lasts."""

    async def play(server: Server, _: Server) -> None:
        # Quick releases would mislead the host about the pace.
        await script.stage.canaries[server].ask("close_all_but")
        clients = await together(*(Client.at(script, server) for _ in range(CROWD)))
        await together(*(client.plan_release_for_a_stop(TURN_S) for client in clients))
        await together(*(client.confirm_live() for client in clients))
        await script.drain_busy_node(server.node)
        await _judge_the_line(script, clients)

    await at_both_hosts(script, play)


async def _judge_the_line(script: Script, clients: Sequence[Client]) -> None:
    """This counts releases and not seconds. A stall of the program ends the take, because it misleads the host."""
    sights = [await client.handle.look() for client in clients]
    times_s = sorted(sight.released_s for sight in sights if sight.released_s is not None)
    if len(times_s) < len(clients) or any(sight.has_lapsed for sight in sights):
        raise Missed("the drain has not released all handles")
    progress_s = [min(sight.live_s for sight in sights), *times_s]
    is_steady = all(later - earlier <= SILENCE_MAX_S for earlier, later in itertools.pairwise(progress_s))

    def judge(client: Client, rule: Rule, holds: bool, otherwise: str) -> None:
        if not holds and not is_steady:
            raise Missed("the releases have stalled")
        client.require(rule, holds, otherwise)

    api = Api(script, "n3")
    sessions = await together(*(api.find(client.id) for client in clients))
    for client, sight, session in zip(clients, sights, sessions, strict=True):
        count = sum(sight.live_s < time_s < (sight.released_s or 0) for time_s in times_s)
        judge(client, rules.SERVED_IN_LINE, count <= OVERTAKERS_MAX, f"it was unserved during {count} other releases")
        has_expired = session is not None and has_ended(session) and session.owner == client.handle.server.node
        judge(client, rules.RENEWED_IN_LINE, not has_expired, "it has expired before the drain had moved it")


@scene(rules.KEPT_VALUE, turn=Turn.ALONE)
async def stop_without_a_majority(script: Script) -> None:
    """Both hosts' nodes are cut off and stopped. They start again, and their clients reconnect at the third."""
    stage = script.stage
    nodes = (stage.home.node, stage.second.node)
    async with stage.settings({"takeover": "manual", "sessions.reattach_window_ms": CANARY_TTL_MS}):
        clients = [await Client.at(script, stage.server_at(node), ttl_ms=CANARY_TTL_MS) for node in nodes]
        for client in clients:
            await client.plan_release(has_last_value=True, rule=rules.KEPT_VALUE)
        await script.stop_alone(nodes)
        for client in clients:
            await client.continue_with(await client.reconnect(stage.third, timeout_ms=PATIENT_MS))


SCENES = [no_veto, migration, refused_value, paused_taker, crowded_drain, stop_without_a_majority]
