"""Did the policy "terminate" end exactly the sessions whose owner was lost?

Such a session has ended with the first log entry at whose timestamp its owner is lost, whether or not the sweep has
run. Its next version is its end, no later read shows it alive, and its owner never acts for it again. In a cluster
whose only member is the owner, a session may outlive the loss. Then only a sweep in an entry that finds the owner lost
may end it, so adding a member does not revisit an earlier loss.

The audit trail does not show leases, so only the simulator can record the losses. It writes an event `owner_lost` for
each entry in which the owner (`node`) of a live "terminate" session (`key`) is lost. The value has the session's
`epoch` and `state_version`, and the entry's `index` and cluster `members`.

`raftstore recover` also applies entries that were never committed. A loss in its log is a `recovered_loss`, with the
same fields. It explains the end of a session in the recovered trail, but says nothing about the lost cluster's answers.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from jepsen_like.checkers.dual_owner import gather, last_moment
from jepsen_like.checkers.trail import is_transition, merged, trails_of
from jepsen_like.checkers.verdict import LOOKED, Comparisons, Finding, Verdict
from jepsen_like.history import Event, Finals, Op, by_key, finals_of, pair

NAME = "lost_owners"
SURVIVED = "a session with the policy terminate survived the loss of its owner"
ACTED = "a lost owner acted again for a session with the policy terminate"
STALE_READ = "a read showed a session alive that had ended with its owner"
UNFOUNDED = "a session was ended for the loss of an owner that was not lost"
OWNER_LOST = "OWNER_LOST"
RECOVERED_LOSS = "recovered_loss"


def check(history: Sequence[Event], test: Mapping[str, Any], finals: Finals | None = None) -> Verdict:
    """Compare the recorded losses with the audit trail, the answers and the data path.

    The verdict is "not checked" unless test["records_losses"] is set and a session has lost its owner.
    """
    errors = Comparisons(SURVIVED, ACTED, STALE_READ, UNFOUNDED)
    if not test.get("records_losses"):
        return errors.verdict(NAME, {}, not_checked="only the simulator records when an owner is lost")
    losses = [event for event in history if event["f"] == "owner_lost"]
    final = final_losses(losses)
    ops = by_key(pair(history))
    sights = gather(history, 0)
    for (key, _), loss in final.items():
        errors.extend(_answers(loss, ops.get(key, ())), f"{_words(loss)}, but ")
        for sight in (one for one in sights.get(key, ()) if one.epoch == loss["value"]["epoch"]):
            errors.looked_for(ACTED)
            if last_moment(sight) > loss["time"]:
                errors.add(ACTED, f"{_words(loss)}, but {sight} acts for it")
    causes = losses + [{**event, "f": "owner_lost"} for event in history if event["f"] == RECOVERED_LOSS]
    ended = final_losses(causes)
    in_entry = {(loss["key"], loss["value"]["state_version"], loss["value"]["index"]) for loss in causes}
    for event in filter(is_transition, merged(trails_of(finals_of(history, finals)))):
        before = (event["session_id"], event["state_version"] - 1)
        what = f"audit event {event['number']} is {event['event']}"
        if before in final:
            errors.looked_for(SURVIVED)
        is_for_a_loss = event["reason"] == OWNER_LOST and not is_claimed(event)
        if is_for_a_loss:
            errors.looked_for(UNFOUNDED)
        if before in final and event["to_state"] != "TERMINATED":
            errors.add(SURVIVED, f"{_words(final[before])}, but {what}")
        elif is_for_a_loss and before not in ended and (*before, event["index"]) not in in_entry:
            errors.add(UNFOUNDED, f"{event['session_id']}: {what} with {OWNER_LOST}, but {event['owner']} was not lost")
    stats = {"losses": len(losses), "final_losses": len(final)}
    return errors.verdict(NAME, stats, not_checked="no session with that policy has lost its owner")


def is_claimed(transition: Mapping[str, Any]) -> bool:
    """Whether a claim has ended a life because its owner was lost, whatever its policy. `lifetimes.py` judges that."""
    return bool(transition["op"] == "terminate" and transition["reason"] == OWNER_LOST)


def final_losses(history: Sequence[Event]) -> dict[tuple[str, int], Event]:
    """Return the losses that have ended a session, by its id and its last live version."""
    final: dict[tuple[str, int], Event] = {}
    for event in history:
        value: Mapping[str, Any] = event.get("value") or {}
        if ends_its_session(event):
            final.setdefault((event["key"], value["state_version"]), event)
    return final


def _answers(loss: Event, ops: Sequence[Op]) -> Iterator[Finding]:
    """Look for answers that show the session alive after this loss."""
    version = loss["value"]["state_version"]
    for op in ops:
        session = op.session
        if session is None:
            continue
        is_alive = session["state"] != "TERMINATED"
        if session["state_version"] == version + 1:
            yield SURVIVED, LOOKED
            if is_alive:
                yield SURVIVED, f"{op} returned {op.answer}"
        if op.f == "get" and op.index > loss["index"]:
            yield STALE_READ, LOOKED
            if is_alive and session["state_version"] == version:
                yield STALE_READ, f"{op} returned {op.answer}"


def _words(loss: Event) -> str:
    value = loss["value"]
    when = f"at version {value['state_version']} (event {loss['index']}, log entry {value['index']})"
    return f"{loss['key']} lost its owner {loss['node']} {when}"


def ends_its_session(event: Event) -> bool:
    """Whether this is a loss that has ended its session, even if the sweep has not run yet."""
    return bool(event["f"] == "owner_lost" and event["value"]["members"] != [event["node"]])
