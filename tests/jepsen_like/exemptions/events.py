"""The events of short histories with hosts. Times are milliseconds, and the session is "s" at n1 unless they differ."""

from jepsen_like.history import Event
from tests.jepsen_like.checkers.short_histories import at, linked
from tests.jepsen_like.exemptions.border import case
from tests.jepsen_like.reference import MS


def event(ms, f, node="n1", key="s", **value):
    return at(ms, "info", f, key=key, node=node, value={"cluster": "c", "incarnation": "1", **value})


def transition(ms, version, name, op, **more):
    usual = {"to_state": "ATTACHED", "reason": None, "detail": None}
    return event(ms, "transition", state_version=version, event=name, op=op, **usual | more)


def birth(ms=0, version=1, **more):
    return transition(ms, version, "SessionCreated", "create", **{"value": "key"} | more)


def terminated(ms, version=2, op="terminate", **more):
    return transition(ms, version, "Terminated", op, to_state="TERMINATED", **more)


def frozen(ms, version=2, **more):
    return transition(ms, version, "Frozen", "freeze", to_state="FROZEN", **more)


def stored(ms, value, version=2):
    return transition(ms, version, "ValueChanged", "set_value", value=value)


def handle(ms=1, name="first", version=1, **more):
    """Return the events in which a node makes a handle, and its server gets it."""
    usual = {"live": True, "made": ms, "has_on_release": True, "release_veto": True}
    made = event(ms, "host_made", state_version=version, **more)
    return [made, event(ms, "handle_opened", handle=name, state_version=version, **usual | more)]


def of_handle(ms, f, **more):
    """Return an event of the first handle."""
    return event(ms, f, handle="first", **more)


def ended(ms, reason, *, is_drained=False):
    """Return the events in which the server sees the first handle end."""
    turned = of_handle(ms, "handle_turned", live=False, is_drained=is_drained)
    return [turned, of_handle(ms, "handle_ended", reason=reason)]


def ended_at_node(ms, version=1):
    return event(ms, "host_ended", made=1, state_version=version, is_drained=False)


def release(ms, outcome="ok", *, takes_ms=1, is_late=False):
    until = (ms + takes_ms) * MS
    return of_handle(ms, "handle_release", outcome=outcome, until=until, value="last", is_late=is_late)


def call(ms, kind, outcome, **more):
    """Return a call of a host that takes 10 ms. Its binding is named after its time."""
    usual = {"binding": f"t{ms}", "value": "key", "got_value": "key", "until": (ms + 10) * MS}
    return event(ms, "host_call", call=kind, outcome=outcome, **usual | more)


def rot(ms, place="s at n1"):
    return at(ms, "info", "fault", value={"kind": "rot", "detail": place})


def flat(events) -> list[Event]:
    return [one for part in events for one in (part if isinstance(part, list) else [part])]


def judged_by(checker, *usual):
    """Return a function that makes a case of the `usual` events and its own. Each is an event, or a list of them."""
    return case(lambda *events: checker.check(linked(*flat((*usual, *events))), {}).errors)
