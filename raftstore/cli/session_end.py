"""`raftstore session end`: ends sessions, and waits until nobody serves them."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from raftstore.cli.exits import Failure, failure_of
from raftstore.cli.output import print_progress, show, table_of
from raftstore.cli.target import Target
from raftstore.errors import OutcomeUnknown, RaftstoreError, Rejected, Unavailable
from raftstore.manage.ending import end_sessions
from raftstore.system.wording import counted
from raftstore.types import Reason

RELEASE_ALLOWANCE_S = 7.0  # A node waits for `on_release` on top of the call's timeout.

_OVERRIDE = "To end it without the owner's release, add --force. That can close a hook's gate for all its clients."


def run_end(target: Target, session_ids: tuple[str, ...], reason: str, force: bool) -> None:
    """End the sessions, print the result for each, and fail if any of them may still be served."""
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
    rows = ((one, _in_words(result)) for one, result in results.items())
    show(target.output, {"sessions": shown}, table_of(("session", "result"), rows))
    for session_id, failure in failures.items():
        print_progress(f"{session_id}: {failure.message}")
    if failures:
        exit_code = next(iter(failures.values())).exit_code
        raise Failure(f"{counted(len(failures), 'session')} may still be served.", exit_code)


def _in_words(result: bool | RaftstoreError) -> str:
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
            text = f"rejected: {problem}."
        case Unavailable(reason=Reason.NOT_RELEASED):
            text = f"{problem}." if force else f"{problem}. {_OVERRIDE}"
        case _:
            return usual
    return Failure(text, usual.exit_code, usual.body)
