"""Runs one schedule on the stock class and on ours, through the same few methods.

A schedule says who campaigns, which messages arrive, get lost, repeat or come late, and when a process dies. It never
looks inside the classes. The drivers do what an embedding program would do: they ask the leader and return the result
to the caller. The state machine is a toy. `acquire(session, who)` succeeds for the first caller, and `put(value)`
appends to the history.
"""

from tests.raft.hazards.hazard_links import Answers
from tests.raft.hazards.our_driver import Ours
from tests.raft.hazards.stock_driver import Stock, StockSessions, StockTransport, virtual_stock_time

__all__ = [
    "Answers",
    "Driver",
    "Ours",
    "Stock",
    "StockSessions",
    "StockTransport",
    "two_owners",
    "virtual_stock_time",
]

Driver = Stock | Ours


def two_owners(one: Answers, two: Answers) -> bool:
    """Whether two clients were both told that the session is theirs."""
    return one.succeeded and two.succeeded
