"""The scene of the sticky strategy, which needs a small cluster of its own. Its nodes open no port."""

import time
from collections.abc import Awaitable

from jepsen_like.cluster.local_nodes import PlantedProcesses
from jepsen_like.opening.scenes import Take
from jepsen_like.opening.store.calls import rejection
from jepsen_like.opening.store.stage import Stage
from jepsen_like.rules import store as rules
from raftstore import InvalidArgument, Reason, Rejected

NODES = {"s1": {"peer": "127.0.0.1:1"}, "s2": {"peer": "127.0.0.1:2"}}  # Sticky nodes never dial each other.


async def wrong_sticky_node(stage: Stage, take: Take) -> None:
    """A session's requests reach the node that its id does not name."""
    directory = stage.cluster.directory / stage.new_id()
    directory.mkdir(mode=0o700)
    async with PlantedProcesses(NODES, directory, stage.cluster.defect, strategy="sticky") as cluster:
        right, wrong = cluster.clients.values()
        session = await right.create(binding=stage.new_binding())
        about, version = session.session_id, session.state_version
        take.step(f"create at s1: {about}")

        async def refusal_of(what: str, call: Awaitable[object]) -> Rejected | InvalidArgument | None:
            began_s = time.monotonic()
            try:
                await call
            except (Rejected, InvalidArgument) as refusal:
                take.step(f"{what}: {refusal}", began_s=began_s)
                return refusal
            take.step(f"{what}: accepted", began_s=began_s)
            return None

        async def is_refused(what: str, call: Awaitable[object]) -> None:
            refusal = await refusal_of(what, call)
            take.judge(rules.STICKY, refusal is not None, f"this {what} was accepted for a session of s1")

        async def is_redirected(op: str, call: Awaitable[object]) -> None:
            refusal = await refusal_of(f"{op} at s2", call)
            told = (rejection(refusal).reason, refusal.owner) if isinstance(refusal, Rejected) else None
            take.judge(rules.STICKY, told == (Reason.OWNERSHIP_CONFLICT, "s1"), f"s2 did not send this {op} to s1")

        await is_redirected("get", wrong.get(about))
        await is_redirected("reattach", wrong.reattach(about, expected_version=version, binding=stage.new_binding()))
        await is_redirected("attach", wrong.attach(about, binding=stage.new_binding(), create=True))
        await is_refused("failover at s2", wrong.failover(about, expected_version=version))
        await is_refused("create at s2", wrong.create(about))
        await is_refused("migrate to s2", right.migrate(about, expected_version=version, to="s2"))
        take.judge(rules.STICKY, not await wrong.owns(about), "s2 acted for a session of s1")
        await right.reattach(about, expected_version=version, binding=stage.new_binding())
