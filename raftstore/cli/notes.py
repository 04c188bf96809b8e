"""What a reader needs to know besides a command's rows. It goes to stderr, because programs read stdout."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator

from raftstore.cli.output import print_progress
from raftstore.protocol.gateway_names import ADDRESS, ASLEEP, DIALLED, NOWHERE, UNANSWERED
from raftstore.status import Status
from raftstore.types import Session


def warn_if_stale(status: Status, what: str) -> None:
    """Warn if the node with this status cannot keep its replica up to date. `what` was read from that replica."""
    if not status["quorum"]:
        print_progress(f"{status['node']} has no majority, so {what} may be stale. `raftstore status` says why.")


def explain_placeholders(sessions: Iterable[Session]) -> None:
    """Explain each id and binding among these sessions that has a special meaning to gateways, once.

    Only a terminal gets this. Nothing is wrong, and cron would mail it after each run.
    """
    if not sys.stdout.isatty():
        return
    for note in dict.fromkeys(note for session in sessions for note in _notes_on(session)):
        print_progress(note)


def _notes_on(session: Session) -> Iterator[str]:
    binding = session.binding
    if session.session_id == ADDRESS:
        yield f"{ADDRESS} is the virtual IP, and not a client. Its owner is the gateway that holds the virtual IP."
        return
    if binding is None:
        return
    if binding == NOWHERE:
        yield f'"{NOWHERE.transport_id} {NOWHERE.proto} {NOWHERE.remote}" means that the client has not been seen yet.'
    if binding.transport_id == ASLEEP:
        yield f'"{ASLEEP}" means that the client has gone silent. The address is its last one.'
    if binding.proto == DIALLED:
        yield f'"{DIALLED}" means that the gateway sends to this address, but has had no reply.'
    if binding.proto == UNANSWERED:
        yield f'"{UNANSWERED}" means that the client was moved because it was silent, and has not been heard since.'
