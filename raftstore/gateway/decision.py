"""Decides what a `Gateway` does next for one client. These are pure functions."""

from enum import Enum, auto
from typing import NamedTuple

from raftstore.gateway.installed import InstalledClient
from raftstore.protocol.gateway_names import ASLEEP, NOWHERE, UNANSWERED
from raftstore.types import Binding, Session, SessionState

ASLEEP_NS = 180 * 10**9  # A client that is silent this long is idle, and says nothing about the gateway.


class Action(Enum):
    """What can be done for a client. The first two change the data path, and the others the session."""

    RELEASE = auto()  # remove it from the data path
    INSTALL = auto()  # add it to the data path
    CREATE = auto()
    FETCH = auto()  # from another node, because the client's packets arrive here
    TERMINATE = auto()
    RESUME = auto()  # after a move to this node
    BIND_AGAIN = auto()  # after a restart or an outage, so that the node acts for the session again
    MARK_UNANSWERED = auto()  # before silence moves the session, so that it does not move it again
    MIGRATE = auto()
    RECORD_ENDPOINT = auto()  # so that the next owner knows where to send its handshake initiation
    RENEW = auto()


class NextAction(NamedTuple):
    """An action, with any arguments that it needs besides the session."""

    action: Action
    binding: Binding = NOWHERE
    to: str = ""  # the node that gets the session


class Facts(NamedTuple):
    """What a gateway knows about one client at one moment."""

    node_id: str  # of this gateway
    session: Session | None
    entry: bytes | None  # in the shared table, or None if this is not a client
    installed: InstalledClient | None = None
    must_leave: bool = False  # It is installed, and `may_stay` is false.
    is_owned: bool = False  # the result of `Node.owns`
    is_being_given_up: bool = False  # The node has asked for the release of this version of the session.
    may_install: bool = False  # No gateway can serve it under another name, and our report is published.
    awaits_turn: bool = False  # It has just been added or changed, or another gateway is healthier. This is temporary.
    creator: str | None = None  # the node that may create the session, if it is missing or has ended
    left_at: Binding = NOWHERE  # where it was when it last left this data path
    fetch_with: Binding | None = None  # where it is, if this gateway should fetch it from its owner
    evacuate_to: str | None = None  # the healthier gateway that should get it
    leaves_in_silence: bool = False  # That gateway is healthier only because no client replies here.
    is_answered: bool = False  # It is the mode's own session, and a client has been heard since it arrived.
    renew_before_ms: int = 0  # A session that expires before this cluster time is renewed.
    now_ns: int = 0


def may_stay(
    installed: InstalledClient,
    entry: bytes | None,
    session: Session | None,
    *,
    node_id: str,
    is_owned: bool,
    was_guarded: bool,
) -> bool:
    """Return whether a client may stay in the data path. `was_guarded` says whether the gate has ever been open.

    It is enough that the session belongs to this node. The node may have just started, or briefly lost its lease, and
    so not be acting for the session yet. Another node can take such a session only after it is released here, or after
    the lease has expired and the gate has closed. This does not hold without a gate. Nor does it hold if the gate was
    closed when this process started, because the node may have run on another machine in the meantime.
    """
    if entry is None or entry != installed.entry:
        return False
    if is_owned:
        return True
    if not was_guarded or session is None:
        return False
    return session.owner == node_id and session.state in (SessionState.ATTACHED, SessionState.RECOVERING)


def next_step(facts: Facts) -> NextAction | None:
    """Return what to do for this client now, or None if there is nothing for this gateway to do."""
    session = facts.session
    if facts.must_leave:
        return NextAction(Action.RELEASE)
    if session is None or session.state is SessionState.TERMINATED:
        is_our_turn = facts.entry is not None and facts.creator == facts.node_id
        return NextAction(Action.CREATE, facts.left_at) if is_our_turn else None
    if session.owner != facts.node_id:
        if facts.fetch_with is None or session.state is SessionState.FROZEN:  # Let a move in progress finish.
            return None
        return NextAction(Action.FETCH, facts.fetch_with)
    if facts.is_being_given_up:
        return None
    if facts.entry is None:
        return NextAction(Action.TERMINATE)
    last = session.last_binding or NOWHERE
    if session.state is SessionState.FROZEN:
        return NextAction(Action.RESUME, last) if session.target == facts.node_id else None
    if not facts.is_owned:
        return NextAction(Action.BIND_AGAIN, last)
    # Renew before anything that needs the data path, which may keep failing. A client whose session expired would have
    # to be removed, and would block the deadline. A waiting client's session is renewed too, because it records the
    # client's endpoint.
    if session.expires_at_ms < facts.renew_before_ms:
        return NextAction(Action.RENEW)
    if facts.installed is not None and facts.installed.is_half_done:
        return NextAction(Action.RELEASE)
    if facts.evacuate_to is not None and facts.leaves_in_silence and last.proto != UNANSWERED:
        return NextAction(Action.MARK_UNANSWERED, last._replace(proto=UNANSWERED))
    if facts.evacuate_to is not None:
        return NextAction(Action.MIGRATE, to=facts.evacuate_to)
    if facts.installed is None and facts.may_install:
        return NextAction(Action.INSTALL)
    if facts.is_answered and last.proto == UNANSWERED:
        return NextAction(Action.RECORD_ENDPOINT, last._replace(proto=NOWHERE.proto))
    binding = last if facts.installed is None else _current_binding(facts.installed, last, facts.now_ns)
    return None if binding == last else NextAction(Action.RECORD_ENDPOINT, binding)


def is_at_rest(facts: Facts) -> bool:
    """Return whether a client with no next step can be skipped until an event occurs or a long time passes."""
    session = facts.session
    if session is None or session.state is SessionState.TERMINATED:
        return facts.entry is None
    if session.owner != facts.node_id:
        return session.state is not SessionState.FROZEN and facts.installed is None and not facts.awaits_turn
    return facts.is_owned and facts.installed is not None and not facts.awaits_turn


def _current_binding(client: InstalledClient, last: Binding, now_ns: int) -> Binding:
    """Return the client's endpoint, marked if it is idle. An idle client's silence says nothing about a gateway."""
    if (binding := client.binding()) is not None:
        return binding
    sleeps = now_ns - client.handshake_started_ns > ASLEEP_NS
    return last._replace(transport_id=ASLEEP) if sleeps and last.remote != NOWHERE.remote else last
