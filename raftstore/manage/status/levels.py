"""Says which members hold the protocol level back, and why. `raftstore/core/levels.py` has the rule."""

from collections.abc import Iterator, Mapping

from raftstore.manage.views import Views, answers, best_of, is_sticky, member_ids
from raftstore.members import HOLD_VARIABLE, LEVEL_SERVED
from raftstore.status import Status
from raftstore.system.wording import counted


def about_levels(views: Views) -> Iterator[str]:
    """Yield a remark for each cluster whose level should rise. Each sticky node is a separate cluster."""
    statuses = answers(views)
    best = best_of(views)
    if best is None:
        return
    if is_sticky(best):
        remarks = [_about_level([name], {name: status}, status) for name, status in statuses.items()]
    else:
        remarks = [_about_level(member_ids(views), statuses, best)]
    yield from filter(None, remarks)


def _about_level(members: list[str], statuses: Mapping[str, Status], best: Status) -> str | None:
    statuses = {name: status for name, status in statuses.items() if name in members}
    level = max((status["level"] for status in statuses.values()), default=0)
    if level == 0:
        return None
    announced = _announced_levels(statuses)
    is_held = any(status["level_hold"] for status in statuses.values())
    if not is_held and all(announced.get(name, 0) <= level for name in members):
        return None

    wanted = max(level + 1, LEVEL_SERVED)
    cannot_rise = f"The protocol level cannot rise from {level} to {wanted}"
    reasons = [_why_holding(name, statuses.get(name), announced.get(name), wanted, best) for name in members]
    if obstacles := [reason for reason in reasons if reason]:
        return f"{cannot_rise}: {'; '.join(obstacles)}."
    if level < LEVEL_SERVED:
        return f"The protocol level of {', '.join(members)} is {level}. An upgraded node raises it to {wanted}."
    # Under load every member lags a little, so that is a reason only if there is no other.
    slowest = max(best["peers"], key=lambda peer: peer.get("lag", 0), default=None)
    if slowest is not None and (lag := slowest.get("lag")):
        return f"{cannot_rise}: {slowest['node']} lacks {counted(lag, 'log entry', 'log entries')} (let it catch up)."
    return f"The protocol level is {level}. The leader raises it to {wanted} once every member answers it."


def _announced_levels(statuses: Mapping[str, Status]) -> dict[str, int]:
    """Return the highest level of each running node. Its peers know that of a node without an API."""
    by_peers = {
        peer["node"]: level for status in statuses.values() for peer in status["peers"] if (level := peer["level_max"])
    }
    return by_peers | {name: status["level_max"] for name, status in statuses.items()}


def _why_holding(name: str, status: Status | None, announced: int | None, wanted: int, best: Status) -> str | None:
    """Return why a member keeps the level from rising, or None. `status` is None if it has not answered."""
    if status is not None and (hold := status["level_hold"]) and hold < wanted:
        return f"{name} is held at level {hold} (restart it without {HOLD_VARIABLE})"
    if announced is not None and announced < wanted:
        if status is None:
            return f"{name} announces only level {announced} (upgrade it, and start it without {HOLD_VARIABLE})"
        return f"{name} runs {status['release']}, which supports only level {announced} (upgrade it)"
    if any(peer["node"] == name and not peer["connected"] for peer in best["peers"]):
        return f"{name} is not connected (start, reconnect or remove it)"
    return None
