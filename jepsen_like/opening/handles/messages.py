"""What a puppet and the scenes send each other, as one line of JSON for each message.

A request has an `id`, the name of a `command`, and its `arguments`. The answer has the same `id`, and either a `result`
or a `refusal`. All times are from `time.monotonic()`, which the processes of a machine share.
"""

import json
from base64 import b64encode
from dataclasses import dataclass
from typing import Any, NamedTuple

from raftstore import Session

Message = dict[str, Any]

NOTICE_MS = 2_000  # of a puppet with the option `on_notice`

# The reasons with which a healthy build ends handles on a slow machine. After a pause, the reason comes a moment late.
# WORKER_LOST is not among them, because a worker that has missed its deadline notices that before its node does.
_LAPSES = (None, "LEASE_LAPSED", "LOOP_STALLED", "CONNECTION_LOST")


class Told(NamedTuple):
    """What a handle says about its end. The last three fields are those of its `move`."""

    reason: str | None
    is_final: bool = False
    cause: str | None = None
    node_id: str | None = None
    public_address: str | None = None

    @property
    def move(self) -> tuple[str | None, ...]:
        return self.cause, self.node_id, self.public_address


@dataclass
class Sight:
    """What a puppet has seen of one handle.

    A puppet can be paused at any point. So each time is taken on the side that can hide an overlap, but not invent one.
    """

    is_live: bool = False
    reason: str | None = None
    live_s: float = 0.0  # before the last check that found it live
    ended_s: float | None = None  # after the first check that found it not live
    announced: str | None = None  # the node that its last notice has named
    releases: int = 0  # how many calls of `on_release` have begun
    released_s: float | None = None  # before `on_release` first returned
    told: Told | None = None  # as the first `on_release` began

    def __post_init__(self) -> None:
        if self.told is not None:
            self.told = Told(*self.told)  # JSON has made a list of it.

    @property
    def has_lapsed(self) -> bool:
        """Whether it has ended because a lease or a deadline ran out."""
        return not self.is_live and self.reason in _LAPSES


def line_of(message: Message) -> bytes:
    """Encode a message."""
    return json.dumps(message).encode() + b"\n"


def fields_of(session: Session) -> Message:
    """Encode a session with its value, for `raftstore.client.reading.session_from`."""
    value = {} if session.value is None else {"value": b64encode(session.value).decode()}
    return {**session.as_dict(), **value}
