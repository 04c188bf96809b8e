"""What all gateways say about one session."""

import asyncio
from collections.abc import Sequence

from raftstore.errors import InvalidArgument, RaftstoreError
from raftstore.manage.cluster import Cluster
from raftstore.manage.explaining import Service, service_of
from raftstore.page.headline import without_options
from raftstore.status import Explanation

EXPLANATION_WAIT_S = 5.0

Reply = Explanation | RaftstoreError


async def ask_gateways(cluster: Cluster, node_ids: Sequence[str], session_id: str) -> dict[str, object]:
    """Return the session, whether it is served, and whether each of these nodes would accept a reattach."""

    async def ask(node_id: str) -> Reply:
        try:
            async with cluster.client(cluster.config.node(node_id), EXPLANATION_WAIT_S) as client:
                return await client.explain(session_id)
        except RaftstoreError as problem:
            return problem

    async def answer_of(node_id: str) -> Explanation:
        reply = replies.get(node_id) or await ask(node_id)
        if isinstance(reply, RaftstoreError):
            raise reply
        return reply

    replies = dict(zip(node_ids, await asyncio.gather(*map(ask, node_ids)), strict=True))
    known = [reply for reply in replies.values() if not isinstance(reply, RaftstoreError)]
    newest = max(known, key=_recency, default=None)
    service = Service() if newest is None else await service_of(newest, answer_of)
    return {
        "session": None if newest is None else newest["session"],
        "served_by": service.served_by,
        "doubt": service.doubt and without_options(service.doubt),
        "nodes": [{"node": node_id, **_about_reattach(reply)} for node_id, reply in replies.items()],
    }


def _recency(found: Explanation) -> tuple[int, int]:
    return 0 if found["session"] is None else found["session"]["state_version"], found.get("replica_index", 0)


def _about_reattach(reply: Reply) -> dict[str, object]:
    if isinstance(reply, InvalidArgument):
        return {"accepts": False, "why": f"This is not a valid id: {reply.problem}"}
    if isinstance(reply, RaftstoreError):
        return {"accepts": None, "why": getattr(reply, "detail", "") or str(reply)}
    return {"accepts": reply.get("reason") is None, "why": reply.get("detail") or reply.get("reason") or ""}
