"""Scenes in which a worker is paused, killed or stopped, while its node is healthy."""

from collections.abc import Sequence

from jepsen_like.opening.handles.clients import SLOW_RELEASE_S, WAYS, Client, Way
from jepsen_like.opening.handles.moves import use_stale_handle
from jepsen_like.opening.handles.script import Script, scene
from jepsen_like.opening.handles.servers import Server
from jepsen_like.opening.scenes import Turn, together
from jepsen_like.rules import handles as rules

QUEUE_LENGTH = 24
LONG_TURN_S = 0.25  # The whole queue then takes twice the three seconds that a single release may take.


@scene(rules.PAUSED_WORKER, rules.END_WAITS, rules.ISOLATION, rules.STAYS_ENDED)
async def paused_worker(script: Script) -> None:
    """One paused worker's sessions are reconnected and replaced, and another one's are ended.

    A worker wakes at the first answer, so only that can convict. That is why each of the two rules has its own worker.
    """
    stage = script.stage
    others = (stage.neighbor, stage.second)

    async def move(client: Client, way: Way, worker: Server) -> None:
        old = client.handle
        await client.move(way, worker, rules.PAUSED_WORKER)
        await old.server.wait_ready()
        await use_stale_handle(client, old)

    async with script.own_worker("n1", "on_release") as left, script.own_worker("n1", "on_release") as ended:
        bystander = await Client.at(script, stage.home)
        moves = [(await saved_client(script, left), way, worker) for way in WAYS for worker in others]
        ends = [(await saved_client(script, ended), worker) for worker in others]
        await together(moves[0][0].confirm_live(), ends[0][0].confirm_live())
        await together(script.pause_worker(left), script.pause_worker(ended))
        try:
            await together(*(move(*one) for one in moves), *(client.end(worker) for client, worker in ends))
        finally:
            await bystander.expect_live(rules.ISOLATION, f"{left} and {ended} were paused")


@scene(rules.ISOLATION, rules.SAVED_VALUE)
async def killed_worker(script: Script) -> None:
    """The clients of a killed worker reconnect at its node, and at another."""
    stage = script.stage

    async with script.own_worker("n2", "on_release") as victim:
        bystander = await Client.at(script, stage.second)
        clients = {worker: await saved_client(script, victim) for worker in (stage.second, stage.third)}
        script.kill_worker(victim)
        await together(*(client.move(Client.reconnect, worker) for worker, client in clients.items()))
        await bystander.expect_live(rules.ISOLATION, f"{victim} was killed")


@scene(rules.LAST_VALUE, rules.RELEASE_FIRST, turn=Turn.ALONE)  # `on_arrival` would get the sessions of other scenes.
async def reload(script: Script) -> None:
    """A worker stops gracefully. Its sessions arrive at its successor, and are then reconnected elsewhere."""

    async def follow(client: Client, successor: Server) -> None:
        await client.move(Client.arrival, successor)
        await client.move(Client.reconnect, script.stage.home)

    async with script.own_worker("n3", "on_release") as old, script.own_worker("n3", "on_arrival") as successor:
        clients = await leaving_clients(script, old)
        await script.stop_worker(old)
        await together(*(follow(client, successor) for client in clients))
        await script.stop_worker(successor)


@scene(rules.LAST_VALUE)
async def stopped_worker(script: Script) -> None:
    """A worker stops gracefully, and no other one takes arrivals. Its clients reconnect at another node."""
    async with script.own_worker("n3", "on_release") as worker:
        clients = await leaving_clients(script, worker)
        await script.stop_worker(worker)
        await together(*(client.move(Client.reconnect, script.stage.home) for client in clients))


@scene(rules.STOP_SAVES)
async def stopped_busy_worker(script: Script) -> None:
    """A worker stops gracefully while its releases queue for one lock. Its clients reconnect at another node."""
    async with script.own_worker("n3", "on_release") as worker:
        clients = await queueing_clients(script, worker, LONG_TURN_S)
        await script.stop_busy_worker(worker, [client.handle for client in clients])
        await together(*(client.move(Client.reconnect, script.stage.home) for client in clients))


async def saved_client(script: Script, worker: Server) -> Client:
    """Return a client of this worker that has saved a value."""
    client = await Client.at(script, worker)
    await client.save()
    return client


async def leaving_clients(script: Script, worker: Server) -> Sequence[Client]:
    """Return a client without a last value, one with a last value, and one whose last value comes slowly."""
    plain, quick, slow = await together(*(saved_client(script, worker) for _ in range(3)))
    await quick.plan_release(has_last_value=True)
    await slow.plan_release(has_last_value=True, takes_s=SLOW_RELEASE_S)
    return plain, quick, slow


async def queueing_clients(script: Script, worker: Server, turn_s: float) -> Sequence[Client]:
    """Return clients whose releases each hold the worker's only lock for `turn_s`, and return a last value."""
    clients = await together(*(Client.at(script, worker) for _ in range(QUEUE_LENGTH)))
    await together(*(client.plan_release_for_a_stop(turn_s) for client in clients))
    await together(*(client.confirm_live() for client in clients))
    return clients


SCENES = [paused_worker, killed_worker, stopped_worker, stopped_busy_worker, reload]
