"""Sends an owner one request for a hand-over, as a node does that dies afterwards."""

from raftstore.core.hand_over_messages import HandOverRequest
from raftstore.testing.waiting import until


async def ask_owner(owner, asker_id, session_id, **fields):
    """Return the owner's response to a request with these fields."""
    responses, request = [], HandOverRequest(session_id, **{"is_certain": True} | fields)
    owner._call(lambda runtime: runtime.hand_overs.on_request(asker_id, request, responses.append))
    await until(lambda: responses)
    return responses[0]
