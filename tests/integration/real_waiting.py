"""Waits until real nodes reach a state, and names the outcomes of operations. Every wait has a timeout."""

import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from raftstore.client import Client, NoAnswer, Unreachable
from raftstore.errors import OutcomeUnknown, RaftstoreError, Rejected, Unavailable
from raftstore.testing import waiting
from raftstore.types import Binding, Reason, Session

WAIT_S = 30.0  # This is generous, because the machine may be busy.
POLL_S = 0.05
LOG_SHOWN_CHARS = 3_000

# Real nodes may be down or refuse while a test waits.
until = partial(waiting.until, within_s=WAIT_S, poll_s=POLL_S, forgiven=(Unreachable, NoAnswer, Unavailable))


def showing(read_log: Callable[[], str]) -> Callable[[str], Exception]:
    """Return an `error` for `until` that adds the tail of a log to the message."""
    return lambda message: waiting.WaitFailed(f"{message}\n{read_log()[-LOG_SHOWN_CHARS:]}")


def binding(name: str = "t1") -> Binding:
    """A binding whose transport has this name."""
    return Binding(name, "udp", "198.51.100.7:51820")


async def created(client: Client, session_id: str, **arguments: Any) -> Session:
    """Create a session with a binding as soon as the node can do it."""
    session: Session = await until(
        lambda: client.create(session_id, binding=binding(), **arguments), f"{session_id} is created"
    )
    return session


async def failed_over(client: Client, session: Session, name: str = "t2") -> tuple[Session, int]:
    """Fail over as soon as the owner's lease has lapsed. Returns the session and the number of refusals until then."""
    refusals = 0

    async def once() -> Session | None:
        nonlocal refusals
        try:
            return await client.failover(
                session.session_id, expected_version=session.state_version, binding=binding(name)
            )
        except Rejected as refusal:
            assert refusal.reason is Reason.OWNER_STILL_LIVE, refusal
            refusals += 1
            return None

    taken: Session = await until(once, f"failover of {session.session_id}")
    return taken, refusals


async def outcome_of(work: Awaitable[Session]) -> tuple[str, float]:
    """The outcome of an operation ("committed" or the reason), and how many milliseconds it took."""
    begun = time.perf_counter()
    try:
        await work
        name = "committed"
    except (Rejected, Unavailable, OutcomeUnknown) as outcome:
        name = str(outcome.reason)
    except RaftstoreError as problem:
        name = type(problem).__name__
    return name, (time.perf_counter() - begun) * 1000
