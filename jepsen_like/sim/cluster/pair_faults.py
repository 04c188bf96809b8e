"""Splits and reorders the steps that a node proposes together (raftstore/store/node/serving/pairs.py).

A real node does that if the steps fall into two groups, and the leader refuses one of them. Few seeds get there.
"""

from __future__ import annotations

import asyncio
from random import Random
from typing import Any

from raftstore.store.core.proposals import Ticket

DELAYED = 0.15  # the share of steps that are sent later. For a first step that reverses the order.
DELAYS_S = (0.001, 0.005, 0.03)


def delay_some_steps(runtime: Any, rng: Random) -> None:
    """From now on, some steps of this node's pairs wait in its queue of proposals."""
    submit = runtime.pairs._submit

    def send(ticket: Ticket) -> None:
        unsent = runtime.core.proposals._unsent
        if not ticket.proposed and ticket not in unsent:  # A change of the leader queues everything again.
            unsent.append(ticket)
            runtime.core.ask_step()

    def submit_or_delay(ticket: Ticket) -> Any:
        answered = submit(ticket)
        if ticket.seq and rng.random() < DELAYED:
            runtime.core.proposals._unsent.remove(ticket)
            asyncio.get_running_loop().call_later(rng.choice(DELAYS_S), send, ticket)
        return answered

    runtime.pairs._submit = submit_or_delay
