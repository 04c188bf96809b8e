"""What a reader needs to know besides a command's rows. It goes to stderr, because programs read stdout."""

import sys
from collections.abc import Iterable, Iterator

from raftstore.cli.output import print_progress
from raftstore.protocol.gateway_names import ADDRESS, ASLEEP, DIALLED, NOWHERE, UNANSWERED
from raftstore.status import Status
from raftstore.types import Session, SessionState


def warn_if_stale(status: Status, what: str) -> None:
    """Warn if the node with this status cannot keep its replica up to date. `what` was read from that replica."""
    if not status["quorum"]:
        warn_of_stale(status["node"], what)


def warn_of_stale(node_id: str, what: str) -> None:
    """Warn that `what` was read from that node's replica, because no majority could confirm it."""
    print_progress(f"{node_id} has no majority, so {what} may be stale. `raftstore status` says why.")


def gone_owners(status: Status, sessions: Iterable[Session]) -> list[str]:
    """Return the owners of these sessions that have no lease. Ended sessions need none.

    A node without a majority names nobody, because it does not see the others renew their leases.
    """
    if not status["quorum"]:
        return []
    owners = {session.owner for session in sessions if session.state is not SessionState.TERMINATED}
    leases = [lease for lease in status["nodes"] if lease["node"] in owners]
    return [lease["node"] for lease in leases if not lease["may_act_ms"]]


def warn_of_gone_owners(owners: Iterable[str]) -> None:
    """Warn of these owners, because their sessions look just like those that are served."""
    for owner in owners:
        print_progress(
            f"The owner {owner} has no lease, so it may not serve its sessions. "
            "`raftstore status` says how to take them over."
        )


def placeholders_in(sessions: Iterable[Session]) -> list[str]:
    """Return a note on each id and binding among these sessions that has a special meaning to gateways, once."""
    return list(dict.fromkeys(note for session in sessions for note in _notes_on(session)))


def explain_placeholders(notes: Iterable[str]) -> None:
    """Print the notes of `placeholders_in`, but only for a terminal. Nothing is wrong, and cron would mail them."""
    if sys.stdout.isatty():
        for note in notes:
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
