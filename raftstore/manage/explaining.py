"""Decides whether a session is served. `raftstore session explain` and the page both take their verdict from here."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from raftstore.errors import RaftstoreError
from raftstore.status import Explanation
from raftstore.types import SessionState


class Service(NamedTuple):
    """Whether anybody acts for a bound session. Both fields are None if its owner does, or if it is not bound."""

    unserved: str | None = None  # why nobody acts for it
    doubt: str | None = None  # a sentence that says why this is unknown

    @property
    def served_by(self) -> str | None:
        """Completes "served by", if nobody acts for the session."""
        return self.unserved and f"nobody, because {self.unserved}"


async def service_of(found: Explanation, ask: Callable[[str], Awaitable[Explanation]]) -> Service:
    """Complete one node's explanation. `ask` gets that of another node, by its id.

    While the owner holds its lease, no other node knows whether it acts for a session.
    """
    session = found["session"]
    if session is None or session["state"] != SessionState.ATTACHED.name:
        return Service()
    owner = session["owner"]
    if found.get("unserved") or owner == found.get("node"):
        return Service(found.get("unserved"))
    try:
        return Service((await ask(owner)).get("unserved"))
    except RaftstoreError as problem:
        doubt = f"Only the owner {owner} knows whether it acts for the session, and it cannot be reached: {problem}"
        return Service(doubt=doubt)
