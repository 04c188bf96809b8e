"""`raftstore session end`: ends sessions, and waits until nobody serves them."""

import asyncio
from collections.abc import Collection
from dataclasses import replace

from raftstore.cli.exits import Failure, failure_of
from raftstore.cli.output import print_progress, show, table_of
from raftstore.cli.target import Target
from raftstore.errors import OutcomeUnknown, RaftstoreError, Rejected, Unavailable
from raftstore.manage.ending import end_sessions
from raftstore.protocol.ops import ID_CHARS_MAX, SESSION_ID
from raftstore.system.wording import counted
from raftstore.types import Reason

RELEASE_ALLOWANCE_S = 7.0  # A node waits for `on_release` on top of the call's timeout.

_OVERRIDE = (
    "Run this again. If the release keeps failing, --force ends the session without it. That can close a hook's gate "
    "for all its clients."
)
_NOT_ONE_ID = "Give each id in full, and separate them with spaces. `raftstore session list --prefix` finds them."


def run_end(target: Target, session_ids: tuple[str, ...], reason: str, force: bool) -> None:
    """End the sessions, print the result for each, and fail if any is invalid or may still be served."""
    timeout_ms = None if target.status_timeout_s is None else target.timeout_ms  # Only the node knows its lease.
    patient = replace(target, timeout_s=target.timeout_s + RELEASE_ALLOWANCE_S)
    results = asyncio.run(end_sessions(patient, session_ids, reason, force=force, timeout_ms=timeout_ms))
    failures = {
        one: _failure_of(result, force) for one, result in results.items() if isinstance(result, RaftstoreError)
    }
    shown = [
        {"session_id": one, "error": failures[one].body} if one in failures else {"session_id": one, "found": result}
        for one, result in results.items()
    ]
    rows = ((_printable(one), _in_words(one, result)) for one, result in results.items())
    show(target.output, {"sessions": shown}, table_of(("session", "result"), rows))
    if any(result is False and _looks_like_several(one) for one, result in results.items()):
        print_progress(_NOT_ONE_ID)
    for session_id, failure in failures.items():
        print_progress(f"{_printable(session_id)}: {failure.message}")
    if failures:
        exit_code = next(iter(failures.values())).exit_code
        raise Failure(_summary(failures), exit_code)


def _printable(session_id: str) -> str:
    """Quote, escape and shorten an invalid id, because it may be of any length and hold terminal control characters."""
    if SESSION_ID.allows(session_id):
        return session_id
    ellipsis = "..." if len(session_id) > ID_CHARS_MAX else ""
    return f"{session_id[:ID_CHARS_MAX]!r}{ellipsis}"


def _summary(failed_ids: Collection[str]) -> str:
    unconfirmed = sum(SESSION_ID.allows(one) for one in failed_ids)
    invalid = len(failed_ids) - unconfirmed
    sentences = []
    if invalid:
        sentences.append(f"{counted(invalid, 'id is', 'ids are')} invalid.")
    if unconfirmed:
        sentences.append(f"{counted(unconfirmed, 'session')} may still be served.")
    return " ".join(sentences)


def _looks_like_several(session_id: str) -> bool:
    return "," in session_id or session_id.endswith(("*", "/"))


def _in_words(session_id: str, result: bool | RaftstoreError) -> str:
    if not SESSION_ID.allows(session_id):
        return "invalid id"
    if isinstance(result, RaftstoreError):
        return "NOT CONFIRMED"
    return "ended" if result else "no session"


def _failure_of(problem: RaftstoreError, force: bool) -> Failure:
    """The usual advice does not fit, because no other command shows whether an owner has stopped."""
    usual = failure_of(problem)
    match problem:
        case OutcomeUnknown():
            text = f"outcome unknown: {problem.reason}. Run this again."
        case Rejected():
            text = " ".join(f"{part}." for part in (f"rejected: {problem}", *getattr(problem, "__notes__", ())))
        case Unavailable(reason=Reason.NOT_RELEASED):
            text = f"{problem}." if force else f"{problem}. {_OVERRIDE}"
        case _:
            return usual
    return Failure(text, usual.exit_code, usual.body)
