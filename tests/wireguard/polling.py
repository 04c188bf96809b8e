"""Polls a running gateway's API until a condition holds."""

from collections.abc import Callable
from typing import Any

from raftstore import RaftstoreError
from raftstore.client import Client
from raftstore.testing.waiting import until

PATIENCE_S = 60.0


async def until_reported(api: Client, condition: Callable[[Any], object], *, session: str = "") -> Any:
    """Wait until the condition holds for the session or, if none is given, for the node's status."""

    async def fitting_answer() -> Any:
        found = await (api.get(session) if session else api.status())
        return found if condition(found) else None

    return await until(fitting_answer, poll_s=0.02, forgiven=(RaftstoreError,))
