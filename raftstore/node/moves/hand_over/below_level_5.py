"""The owner's side of a hand-over below RELEASE_LEVEL, where the cluster may have nodes of 0.10.0.

It is an ordinary migration, with one commit for each step. The other node then binds the session as one of its own
(`Claim._fetch_slowly`).
"""

import logging

from raftstore.core.hand_over_messages import HAND_OVER_AGAIN_MS, Declined, HandOverRequest, Migrated
from raftstore.core.proposals import Answer, Request, Requests
from raftstore.errors import OutcomeUnknown, Rejected, Unavailable
from raftstore.node.moves.migration import finish_move, resume_unclaimed
from raftstore.node.serving.open_releases import on_behalf_of
from raftstore.node.serving.serving_node import ServingNode
from raftstore.protocol import ops
from raftstore.types import Reason

log = logging.getLogger("raftstore.node")


async def migrate_on_request(runtime: ServingNode, to: str, asked: HandOverRequest) -> Migrated | Declined:
    """Move a session to the node that has asked for it. The request has passed its checks, and has the session's lock.

    The freeze carries the request's deadline, because a node of 0.10.0 refuses its caller once the log has passed that.
    """
    requests = Requests(runtime.config, runtime.current_map, on_behalf_of(to))
    version = runtime.machine.sessions[asked.session_id].state_version
    has_rival = runtime.owned.is_giving_up(asked.session_id)
    has_released = False

    async def propose(freeze: Request) -> Answer:
        nonlocal has_released
        has_released = True
        return await runtime.execute(freeze)

    try:
        version += await resume_unclaimed(runtime, requests, asked.session_id)
        freeze = requests.make(ops.freeze, (asked.session_id, version, "MIGRATION", to))
        freeze.deadline_ms = asked.deadline_ms
        freeze.is_own_version = freeze.passes_stop = True
        await finish_move(runtime, requests, (await runtime.give_up(freeze, propose)).record, None)
    except OutcomeUnknown as unknown:
        log.info("%s does not know yet whether session %s moves to %s", runtime.node_id, asked.session_id, to)
        return Declined(unknown.reason, has_released=True)  # Without a time to retry, it says that the move may happen.
    except (Rejected, Unavailable) as problem:
        if has_released:
            log.info("%s released session %s for %s in vain: %s", runtime.node_id, asked.session_id, to, problem)
        was_held_up = has_rival and problem.reason is Reason.NOT_RELEASED  # by another move, so it may retry
        reason = Reason.SESSION_FROZEN if was_held_up else problem.reason
        return Declined(reason, problem.detail, HAND_OVER_AGAIN_MS, has_released or isinstance(problem, Rejected))
    return Migrated()
