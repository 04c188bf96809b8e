"""Problems that violate no guarantee but would still disrupt clients. Warnings never affect the verdict."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from jepsen_like.check.account import Account
from jepsen_like.check.hints import HOW_TO_GATE
from jepsen_like.check.loop_watch import BLOCKED_MS

PLACES_SHOWN = 3


class Caution(NamedTuple):
    """One warning, and the lines of the user's code that it is about."""

    sentences: str
    lines: str = ""


def warnings_of(accounts: Sequence[Account]) -> Iterator[Caution]:
    """Yield all warnings of a run."""
    blocked = sum((account.blocked for account in accounts), Counter[str]())
    for lines, count in blocked.most_common(PLACES_SHOWN):
        yield Caution(
            f"Your code blocked the event loop for more than {BLOCKED_MS} ms, {count} x. Meanwhile no client is "
            "carried or released, and the gate's deadline does not advance. Move such work to `asyncio.to_thread`:",
            lines,
        )
    thrown_out = [(account.node, one) for account in accounts for one in account.thrown_out]
    for node, first in thrown_out[:1]:
        yield Caution(
            f"`release` seems to drop other clients, {len(thrown_out)} x. For example, `endpoints` at {node} lost "
            f"{first.client} during the release of {first.released}. Such a client gets no traffic until it is carried "
            "again."
        )
    if any(account.has_gate and account.successes["carry"] and not account.is_gated for account in accounts):
        yield Caution(f"`prepare` never attached `self.gate`, so the gate stops no packets. {HOW_TO_GATE}")
