"""The seeded schedule of faults and client changes for the `check` command.

Every kind of fault occurs once before any repeats, so a short run covers them all. Each one hits a gateway that is
serving a client. The seed does not control process timing, so two runs are similar but not identical.
"""

import asyncio
import itertools
import random
from collections.abc import Callable, Iterator
from typing import NamedTuple

from jepsen_like.check.faults import CRASH, CUT_OFF, DRAIN, PAUSE
from jepsen_like.check.gateways import NODES
from jepsen_like.check.journal import now_ns
from jepsen_like.check.overdue import POLL_S
from jepsen_like.check.run import Check

FIRST_CLIENTS = 4
CLIENT_CHANGES = 12  # additions and removals in turn, spread over the run
CHANGED_NUMBER = 100  # Changed entries count from here, so that all others keep the numbers that a probe may expect.
MOVE_PAUSE_S = (0.3, 0.9)
HASTY_MOVES = 0.4  # the share of moves after which the client moves on as soon as it has arrived
LOGINS = 0.5  # the share of moves before which a hook's client logs in again, at any gateway
ARRIVAL_WAIT_S = 0.5
CALM_S = (1.5, 2.5)
LONG_LEASES = (2.0, 2.8)  # long enough for a takeover
SHORT_LEASES = (0.0, 0.6)


class PlannedFault(NamedTuple):
    """One fault, after a quiet period."""

    calm_s: float
    kind: str
    leases: float  # how long it lasts
    pick: int  # chooses the gateway


def plan(seed: int) -> Iterator[PlannedFault]:
    """Yield an endless sequence of faults. The same seed gives the same ones."""
    rng = random.Random(f"{seed}:faults")
    long = [(kind, LONG_LEASES) for kind in (CRASH, PAUSE, CUT_OFF)] + [(DRAIN, SHORT_LEASES)]
    short = [(kind, SHORT_LEASES) for kind in (CRASH, PAUSE, CUT_OFF)]
    for faults in itertools.cycle((long, short)):
        for kind, leases in rng.sample(faults, len(faults)):
            yield PlannedFault(rng.uniform(*CALM_S), kind, rng.uniform(*leases), rng.randrange(6))


async def carry_out(check: Check, seed: int, time_limit_s: float, say: Callable[[str], None]) -> None:
    """Add the first clients, and when they are served, inject faults for this long."""
    for number in range(1, FIRST_CLIENTS + 1):
        await check.add(f"client-{number}")
    await check.settle(trusts_carry=True)  # If `endpoints` forgets its clients, the faults show what that costs.
    end_s = asyncio.get_running_loop().time() + time_limit_s
    lanes = [
        asyncio.create_task(_faults(check, seed, end_s, say)),
        asyncio.create_task(_moves(check, random.Random(f"{seed}:moves"), end_s)),
        asyncio.create_task(_changes(check, random.Random(f"{seed}:clients"), end_s)),
    ]
    try:
        await asyncio.gather(*lanes)
    finally:
        for lane in lanes:
            lane.cancel()
        await asyncio.gather(*lanes, return_exceptions=True)


async def _slept(seconds: float, end_s: float) -> bool:
    """Sleep for this long but not beyond the end, and return whether the run continues."""
    left_s = end_s - asyncio.get_running_loop().time()
    await asyncio.sleep(min(seconds, left_s))
    return seconds < left_s


async def _faults(check: Check, seed: int, end_s: float, say: Callable[[str], None]) -> None:
    faults = check.faults
    inflict = {CRASH: faults.crash, PAUSE: faults.pause, CUT_OFF: faults.cut_off, DRAIN: faults.drain}
    for fault in plan(seed):
        if not await _slept(fault.calm_s, end_s):
            return
        busy = sorted({node for client in check.wanted for node in check.serving(client)}) or list(NODES)
        node = busy[fault.pick % len(busy)]
        say(f"{check.seconds():6.1f} s  {fault.kind} of {node}")
        await inflict[fault.kind](node)
        await asyncio.sleep(fault.leases * check.subject.lease_ms / 1_000)
        await faults.end(node)


async def _moves(check: Check, rng: random.Random, end_s: float) -> None:
    while await _slept(rng.uniform(*MOVE_PAUSE_S), end_s):
        client = check.wanted[int(rng.random() * len(check.wanted))]
        serving = check.serving(client)
        targets = [node for node in rng.sample(NODES, len(NODES)) if node not in serving]
        is_hasty = rng.random() < HASTY_MOVES
        began_ns = now_ns()
        if check.subject.hook and rng.random() < LOGINS:
            await check.try_login(client, rng.choice(serving + targets[:1]))
        for to in targets[:1]:
            await check.try_move(client, to)
        if is_hasty and len(targets) > 1 and await _arrives(check, client, targets[0], began_ns):
            await check.try_move(client, targets[1])  # This races `release` against work that `carry` deferred.


async def _arrives(check: Check, client: str, node: str, since_ns: int) -> bool:
    """Wait briefly for this gateway to admit the client, and return whether it does."""
    for _ in range(round(ARRIVAL_WAIT_S / POLL_S)):
        await asyncio.sleep(POLL_S)
        if check.accounts[node].holds(client, since_ns):
            return True
    return False


async def _changes(check: Check, rng: random.Random, end_s: float) -> None:
    """Remove and add clients in turn. Some get a new entry before they are removed.

    Each of those is removed even if the time is up, because a probe may support only a client's first entry.
    """
    pause_s = max(1.0, (end_s - asyncio.get_running_loop().time()) / (CLIENT_CHANGES + 1))
    for turn in range(CLIENT_CHANGES // 2):
        leaving = rng.choice(check.wanted[:-1])  # The newest one may not be served yet.
        is_changed = turn % 2 == 1 and not check.subject.hook
        if is_changed:
            await check.change(leaving, check.subject.entry_of(leaving, CHANGED_NUMBER + turn // 2))
        if await _slept(pause_s, end_s) or is_changed:
            await check.remove(leaving)
        if not await _slept(pause_s, end_s):
            return
        await check.add(f"client-{len(check.clients) + 1}")
