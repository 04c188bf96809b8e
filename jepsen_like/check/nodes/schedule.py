"""The seeded schedule of faults and client actions for the user's nodes.

Each fault hits the node of one client that stays passive. That client sends no requests, which shows whether the nodes
resume serving it on their own. Meanwhile another client's session is terminated, and the remaining clients roam.

A long pause of workers is the exception. Their node keeps its lease and its sessions, so nobody would take over, and
that client reattaches at another node instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import Callable
from functools import partial

from jepsen_like.check.faults import CRASH, CUT_OFF, DRAIN, PAUSE
from jepsen_like.check.nodes.client import ProbedClient
from jepsen_like.check.nodes.cluster import ALL_NODES, OUTAGE, WORKER_PAUSE
from jepsen_like.check.nodes.run import POLL_S, NodeCheck
from jepsen_like.check.overdue import CHECK_WAIT_MAX_S, GRACE_S
from jepsen_like.check.schedule import FIRST_CLIENTS, LONG_LEASES, SHORT_LEASES
from jepsen_like.check.user_code import CouldNotCheck
from raftstore.testing.waiting import WaitFailed, until

KINDS = (CRASH, PAUSE, CUT_OFF, DRAIN, OUTAGE)
PAUSES = (PAUSE, WORKER_PAUSE)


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
    """Inject each kind of fault once, however long that takes, and then more until the time is up."""
    await check.start()
    for _ in range(FIRST_CLIENTS):
        await check.add()
    await check.settle()
    if check.subject.pings_previous:
        await _reattach_in_place(check)
    rng = random.Random(f"{seed}:clients")
    end_s = time.monotonic() + time_limit_s
    round_number = 0
    while True:
        for kind, leases in plan(seed, round_number):
            if round_number and time.monotonic() > end_s:
                return
            if kind != WORKER_PAUSE or check.nodes.have_workers():
                await _one_fault(check, kind, leases, rng, say)
        round_number += 1


async def _reattach_in_place(check: NodeCheck) -> None:
    """Reattach each client at the node that serves it. Random roaming might never do that."""
    for client in check.living:
        assert client.story.served is not None
        check.roam(client, to=client.story.served.node)
    await check.settle()


async def _one_fault(
    check: NodeCheck, kind: str, leases: float, rng: random.Random, say: Callable[[str], None]
) -> None:
    for client in check.living:
        check.roam(client)
    await check.settle()
    resting, ending, *roaming = rng.sample(check.living, len(check.living))
    assert resting.story.served is not None
    node = resting.story.served.node

    say(f"{check.seconds():6.1f} s  {kind} of {ALL_NODES if kind == OUTAGE else node}")
    await _inflict(check, kind, node)
    check.living.remove(ending)
    end = check.spawn(ending.end())
    for client in roaming:
        check.roam(client)
    await asyncio.sleep(leases * check.nodes.lease_ms / 1_000)
    if leases > 1 and kind == WORKER_PAUSE:
        check.roam(resting)
    if leases > 1 and kind != OUTAGE:
        await _wait_for_takeover(resting, node)
    if kind in PAUSES:
        await resting.ask_while(node, partial(check.faults.resume, node))
    await check.faults.end_all()
    check.asleep.clear()

    if check.subject.clients_reattach:
        for client in check.living:
            check.roam(client)
    await check.add()
    await check.settle()
    if not (await asyncio.wait([end], timeout=CHECK_WAIT_MAX_S))[0]:
        raise CouldNotCheck(f"could not end the session of {ending.name}")
    await check.see_off(ending)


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


async def _wait_for_takeover(client: ProbedClient, node: str) -> None:
    """On a busy machine a takeover takes longer, and the fault would end before it has shown anything."""

    def has_left() -> bool:
        session = client.story.session
        return session is None or session.owner != node

    with contextlib.suppress(WaitFailed):
        await until(has_left, within_s=GRACE_S, poll_s=POLL_S)
