"""Operators who add clients to the shared table and remove them, often concurrently.

Each operator gives a client the first free address in the table that it read. Only the expected version prevents two
operators from assigning the same address twice. If entries are large enough, some operators import or remove more
guests at a time than an ordinary change can hold.
"""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

from jepsen_like.history_values import entries_value, table_value
from jepsen_like.sim.callers.load import SimLoad
from jepsen_like.sim.cluster.process import Process
from raftstore.errors import OutcomeUnknown, RaftstoreError
from raftstore.protocol.ops import BULK_ENTRY_BYTES_MIN, TABLE_CHANGES_MAX
from raftstore.types import Table

SHARE = 0.15  # the number of operators per session operation
CLIENTS = 6
IN_BULK = 0.3  # the share of changes that affect the guests, where possible
GUESTS = (TABLE_CHANGES_MAX + 1, 100)  # the minimum and maximum added at a time
FIRST_CALLER = 1_000_000  # Lower numbers belong to the callers of `SimLoad`.
THINKS_S = 0.02  # the mean delay between reading and changing the table


class Operators:
    """All operators of a run."""

    def __init__(self, load: SimLoad) -> None:
        self._load = load
        self._world = load.world
        self._callers = FIRST_CALLER

    def act(self, salt: int) -> None:
        """Give one operator a chance to read and change the table."""
        rng = Random(f"table:{salt}")
        process = None if self._world.config.is_sticky or rng.random() > SHARE else self._load.any_node(rng)
        if process is not None:
            process.loop.run(process.loop.create_task, self._work(process, rng))

    async def _work(self, process: Process, rng: Random) -> None:
        node = process.node
        table = await self._ask(process, "read_table", {}, node.read_table)
        if table is None:
            return
        await asyncio.sleep(rng.expovariate(1 / THINKS_S))
        if rng.random() < 0.3:
            table = node.table()
        is_bulk = self._load.plan.entry_bytes >= BULK_ENTRY_BYTES_MIN and rng.random() < IN_BULK
        changes = _of_guests(table, rng) if is_bulk else _of_clients(table, rng)
        value = {"expected_version": table.version, "changes": entries_value(changes)}
        version = await self._ask(process, "change_table", value, lambda: node.change_table(table.version, changes))
        if is_bulk and version is not None:
            self._world.reached["bulk change"] += 1

    async def _ask(
        self, process: Process, f: str, value: dict[str, Any], call: Callable[[], Awaitable[Table | int]]
    ) -> Any:
        """Make one call and record the request and the result in the history. Return None unless it succeeds."""
        self._callers += 1
        caller, node = self._callers, process.node_id
        self._world.record(caller, "invoke", f, value=value, node=node)
        try:
            answer = await call()
        except RaftstoreError as problem:
            outcome = "info" if isinstance(problem, OutcomeUnknown) else "fail"
            reason = str(getattr(problem, "reason", None) or problem)
            self._world.record(caller, outcome, f, value={"reason": reason}, node=node, error=reason)
            return None
        reported = table_value(answer) if isinstance(answer, Table) else {"version": answer}
        self._world.record(caller, "ok", f, value=reported, node=node)
        return answer


def _of_clients(table: Table, rng: Random) -> dict[str, bytes | None]:
    """Add or remove one or two clients."""
    changes: dict[str, bytes | None] = {}
    for client in rng.sample([f"client-{i}" for i in range(CLIENTS)], rng.choice((1, 1, 2))):
        taken = {*table.entries.values(), *changes.values()}
        free = next(address for i in range(2 * CLIENTS) if (address := f"10.0.0.{i}".encode()) not in taken)
        changes[client] = None if client in table.entries else free
    return changes


def _of_guests(table: Table, rng: Random) -> dict[str, bytes | None]:
    """Remove all guests, or add many if there are none."""
    current = [name for name in sorted(table.entries) if name.startswith("guest-")]
    if current:
        return dict.fromkeys(current)
    return {f"guest-{i}": f"10.0.1.{i}".encode() for i in range(rng.randint(*GUESTS))}
