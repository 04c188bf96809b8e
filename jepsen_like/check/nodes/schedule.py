"""The seeded schedule of faults and client actions for the user's nodes.

Each fault hits the node of one client that stays passive. That client sends no requests, which shows whether the nodes
resume serving it on their own. Meanwhile another client's session is terminated, and the remaining clients roam.

A long pause of workers is the exception. Their node keeps its lease and its sessions, so nobody would take over, and
that client reattaches at another node instead.

A step can miss its purpose, especially on a busy machine: no node takes over in time, or the one ping that would expose
a mistake comes too late. The first round repeats such a step. If it misses every time, there is no verdict.
"""

import asyncio
import itertools
import random
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from jepsen_like.check.faults import CRASH, CUT_OFF, DRAIN, PAUSE
from jepsen_like.check.nodes.client import ProbedClient
from jepsen_like.check.nodes.cluster import ALL_NODES, OUTAGE, WORKER_PAUSE
from jepsen_like.check.nodes.resuming import Ping
from jepsen_like.check.nodes.run import POLL_S, NodeCheck
from jepsen_like.check.overdue import GRACE_S
from jepsen_like.check.schedule import FIRST_CLIENTS, LONG_LEASES, SHORT_LEASES
from jepsen_like.check.user_code import CouldNotCheck
from raftstore.testing.waiting import WaitFailed, until

KINDS = (CRASH, PAUSE, CUT_OFF, DRAIN, OUTAGE)
PAUSES = (PAUSE, WORKER_PAUSE)
STEP_TRIES = 10  # If a step of `check --node` has had no chance to show a bug so many times, there is no verdict.

NOT_IN_PLACE = "no client reattached at the node that served it"
NO_TAKEOVER = "the client's session stayed at the faulty node"
NOT_JUDGED = "the session moved again while its former owner was pinged"
TOO_LATE = (
    "the probe answered before the resumed process had time to serve its ping. "
    "Let the probe wait longer, even after the server has refused the packet"
)

Step = Callable[[], Awaitable[str | None]]  # returns what kept it from showing a bug, if anything


def plan(seed: int, round_number: int) -> list[tuple[str, float]]:
    """Return each kind of fault once, with its duration in leases. Every other round uses short faults.

    Each pause of a node is followed by an equally long pause of workers, so that both come long and short.
    """
    rng = random.Random(f"{seed}:faults:{round_number}")
    faults = []
    for kind in rng.sample(KINDS, len(KINDS)):
        leases = rng.uniform(*(SHORT_LEASES if round_number % 2 or kind == DRAIN else LONG_LEASES))
        faults.append((kind, leases))
        if kind == PAUSE:
            faults.append((WORKER_PAUSE, leases))
    return faults


async def carry_out(check: NodeCheck, seed: int, time_limit_s: float, say: Callable[[str], None]) -> None:
    """Inject each kind of fault, however long that takes, and then more until the time is up."""
    await check.start()
    for _ in range(FIRST_CLIENTS):
        await check.add()
    await check.settle()
    rng = random.Random(f"{seed}:clients")
    end_s = time.monotonic() + time_limit_s

    first_round: dict[str, Step] = {}
    if check.subject.pings_previous:
        first_round["reattach"] = partial(_reattach_in_place, check)
    for kind, leases in plan(seed, 0):
        first_round[kind] = partial(_one_fault, check, kind, leases, rng, say)
    await insist_on(first_round, say)

    for round_number in itertools.count(1):
        for kind, leases in plan(seed, round_number):
            if time.monotonic() > end_s:
                return
            await _one_fault(check, kind, leases, rng, say)


async def insist_on(steps: Mapping[str, Step], say: Callable[[str], None]) -> None:
    """Repeat each step until it has had its chance. Raises CouldNotCheck at the end, so that all get their turn."""
    missed = []
    for name, step in steps.items():
        for _ in range(STEP_TRIES):
            miss = await step()
            if miss is None:
                break
            say(f"          That showed nothing: {miss}.")
        else:
            missed.append(f"The {name} showed nothing in {STEP_TRIES} tries. In the last one, {miss}.")
    if missed:
        raise CouldNotCheck(" ".join(["a bug could have gone unnoticed.", *missed, "The machine may be too busy."]))


async def _reattach_in_place(check: NodeCheck) -> str | None:
    """Reattach each client at the node that serves it. Random roaming might never do that."""
    owners = {}
    for client in check.living:
        assert client.story.served is not None and client.story.session is not None
        owners[client] = client.story.session.owner
        check.roam(client, to=client.story.served.node)
    await check.settle()
    has_stayed = any(client.story.session and client.story.session.owner == owner for client, owner in owners.items())
    return None if has_stayed else NOT_IN_PLACE


async def _one_fault(
    check: NodeCheck, kind: str, leases: float, rng: random.Random, say: Callable[[str], None]
) -> str | None:
    """Inject one fault, and heal it. Return what kept it from showing a bug, if anything."""
    if kind == WORKER_PAUSE and not check.nodes.have_workers():
        return None  # The summary says so.
    for client in check.living:
        check.roam(client)
    await check.settle()
    resting, ending, *roaming = rng.sample(check.living, len(check.living))
    assert resting.story.served is not None
    node = resting.story.served.node

    say(f"{check.seconds():6.1f} s  {kind} of {ALL_NODES if kind == OUTAGE else node}")
    await _inflict(check, kind, node)
    check.living.remove(ending)
    check.spawn(ending.end())
    for client in roaming:
        check.roam(client)
    await asyncio.sleep(leases * check.nodes.lease_ms / 1_000)
    miss = await _expose(check, kind, resting, node, is_long=leases > 1)
    await check.faults.end_all()
    check.asleep.clear()

    if check.subject.clients_reattach:
        for client in check.living:
            check.roam(client)
    await check.add()
    await check.settle()
    await check.see_off(ending)
    return miss


async def _inflict(check: NodeCheck, kind: str, node: str) -> None:
    faults = check.faults
    if kind == OUTAGE:
        await faults.outage()
        return
    if kind in PAUSES:  # The first packet that a resumed process reads must have been sent after the takeover.
        check.asleep.add(node)
        await asyncio.gather(*(client.ask_all() for client in check.living))
    inflict = {
        CRASH: faults.crash,
        PAUSE: faults.pause,
        WORKER_PAUSE: faults.pause_workers,
        CUT_OFF: faults.cut_off,
        DRAIN: faults.drain,
    }
    await inflict[kind](node)


async def _expose(check: NodeCheck, kind: str, client: ProbedClient, node: str, *, is_long: bool) -> str | None:
    """End a fault with the ping that a wrong node would answer. Return what kept that from happening, if anything."""
    if is_long and kind == WORKER_PAUSE:
        check.roam(client)
    if is_long and kind != OUTAGE and not await _wait_for_takeover(client, node):
        return NO_TAKEOVER
    if is_long and kind == CUT_OFF and not await client.ask_former_owner(node):
        return NOT_JUDGED
    if kind in PAUSES:
        queues = check.faults.queues_of_paused(node)
        ping = await client.ask_resuming(node, queues, partial(check.faults.resume, node))
        if ping is None:
            return NOT_JUDGED
        if ping is Ping.TOO_LATE:
            return TOO_LATE
        if is_long and ping is Ping.IN_TIME:
            check.stale_pings += 1
    return None


async def _wait_for_takeover(client: ProbedClient, node: str) -> bool:
    """Return whether the session has left this node. On a busy machine that takes longer than the fault was to last."""

    def has_left() -> bool:
        session = client.story.session
        return session is None or session.owner != node

    try:
        await until(has_left, within_s=GRACE_S, poll_s=POLL_S)
    except WaitFailed:
        return False
    return True
