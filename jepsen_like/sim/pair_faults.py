"""Splits and reorders the steps that a node proposes together (raftstore/store/node/serving/pairs.py).

A real node does that if the steps fall into two groups, and the leader refuses one of them. Few seeds get there.
"""

from __future__ import annotations

import asyncio
from random import Random
from typing import TYPE_CHECKING, Any, cast

from raftstore.store.core.proposals import Ticket

if TYPE_CHECKING:
    from jepsen_like.sim.process import Process
    from jepsen_like.sim.world import World

DELAYED = 0.15  # the share of steps that are sent later. For a first step that reverses the order.
DELAYS_S = (0.001, 0.005, 0.03)


def delay_some_steps(process: Process) -> None:
    """From now on, some steps of this process's pairs wait in its queue of proposals."""
    runtime, world = process.runtime, cast("World", process.world)
    submit, rng = runtime.pairs._submit, Random(f"pairs:{world.plan.seed}:{process.name}")

    def send(ticket: Ticket) -> None:
        unsent = runtime.core.proposals._unsent
        if not ticket.proposed and ticket not in unsent:  # A change of the leader queues everything again.
            unsent.append(ticket)
            runtime.core.ask_step()

    def submit_or_delay(ticket: Ticket) -> Any:
        answered = submit(ticket)
        if ticket.seq and rng.random() < DELAYED:
            world.reached[f"delayed {ticket.request.op.name} of a pair"] += 1
            runtime.core.proposals._unsent.remove(ticket)
            asyncio.get_running_loop().call_later(rng.choice(DELAYS_S), send, ticket)
        return answered

    runtime.pairs._submit = submit_or_delay
