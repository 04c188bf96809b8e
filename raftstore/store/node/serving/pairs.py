"""Proposes two steps of one session together, so that they usually share a commit.

The second expects the version that the first will produce. They remain ordinary operations, each with its own check and
audit event. So either can be refused, they can be split or reordered, and another write can produce that version.
**Pair two steps only if the second needs a state that nothing but an equivalent of the first can produce in one
transition.** Each pair has that argument where it is proposed:

| pair | where |
|---|---|
| `freeze`, `transfer` | `../moves/hand_over.py` |
| `resume`, `reconnect` | `../host/binders.py` |
| `failover`, `reconnect` | `../host/binders.py` |
| `terminate`, `login` | `../host/binders.py` |

**`set_value` and `freeze` are no such pair.** A renewal could take the place of the first, and the session would leave
without its last value.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from raftstore.errors import OutcomeUnknown
from raftstore.store.core.proposals import Answer, Request, Ticket
from raftstore.store.node.intake.admission import Admission
from raftstore.store.node.intake.bridge import settle


class Pairs:
    """Only the node's event loop uses it. `caller_left` gets the operations of a caller that was cancelled."""

    def __init__(self, node: Admission, caller_left: Callable[[Ticket], None]) -> None:
        self._node = node
        self._caller_left = caller_left

    async def execute(self, first: Request, second: Request) -> Answer:
        """Return the answer of the last step that was committed. If that is the first, propose the second again alone.

        A refusal is raised only if both steps are certain to have no effect. Both are submitted before the first wait,
        so the caller's checks still hold.
        """
        leading, following = Ticket(first), Ticket(second)
        first_answered = self._submit(leading)
        if leading.answer is not None:
            raise self._node.error_of(leading, leading.answer)
        try:
            of_second = await self._submit(following)
            if of_second.decided and of_second.reason is None:
                return of_second
            of_first = await first_answered
        except asyncio.CancelledError:
            self._caller_left(leading)
            self._caller_left(following)
            raise
        for answer in (of_second, of_first):
            if not answer.decided:
                assert answer.reason is not None
                raise OutcomeUnknown(self._node.op_id(0), answer.reason, first.session_id)
        if of_first.reason is not None:
            raise self._node.error_of(leading, of_first)
        return of_first

    def _submit(self, ticket: Ticket) -> asyncio.Future[Answer]:
        answered: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self._node.submit_for_caller(ticket, partial(settle, answered))
        return answered
