"""Compares what nodes hold now with what they held or acknowledged before. New keys are allowed."""

from tests.released.writing import is_short

# What stays the same in a session while it is only detached or resumed.
LASTING = ("owner", "epoch", "created_at_ms", "expires_at_ms", "policy", "value")


def check_same(old, new, what):
    """Check that `new` has each key of `old` with the same value, including in nested objects."""
    for key, value in old.items():
        assert key in new, f"{what} had {key} = {value!r}, and has no such key now"
        if isinstance(value, dict) and isinstance(new[key], dict):
            check_same(value, new[key], f"{key} of {what}")
        else:
            assert new[key] == value, f"{what} had {key} = {value!r}, and has {new[key]!r} now"


def transitions(events):
    """Return the audit events that have changed a session, by its id and its new version."""
    changes = (event for event in events.values() if event["session_id"] and event["event"] != "Refused")
    return {(event["session_id"], event["state_version"]): event for event in changes}


def check_sessions(old, new, events, node_id):
    """Check that a restart has changed sessions only as any restart does, and that the audit trail shows each step."""
    assert not old.keys() - new.keys(), f"{node_id} has lost the sessions {sorted(old.keys() - new.keys())}"
    assert not new.keys() - old.keys(), f"{node_id} has made up the sessions {sorted(new.keys() - old.keys())}"
    trail = transitions(events)
    for session_id, was in old.items():
        now, what = new[session_id], f"session {session_id} at {node_id}"
        versions = range(was["state_version"] + 1, now["state_version"] + 1)
        if not versions:
            check_same(_unchanged_part(was), now, what)
            continue
        steps = [trail.get((session_id, version)) for version in versions]
        assert all(steps) and steps[0]["from_state"] == was["state"], f"the audit trail does not explain {what}: {now}"
        if now["state"] == "TERMINATED":
            assert is_short(was), f"{what} was ended: {now['reason']}"
        else:
            check_same(_lasting_part(was), now, what)


def _unchanged_part(session):
    if session["state"] == "TERMINATED":  # There this field says when the session is forgotten, which may differ.
        return {key: value for key, value in session.items() if key != "expires_at_ms"}
    return session


def _lasting_part(session):
    """A restart releases each binding, but the session remembers it."""
    part = {key: session[key] for key in LASTING if key in session}
    if last_binding := session["binding"] or session.get("last_binding"):
        part["last_binding"] = last_binding
    return part


def check_events(old, new, node_id):
    """Check that the node still returns each of these audit events unchanged."""
    for number, event in old.items():
        assert number in new, f"audit event {number} of {node_id} is gone"
        check_same(event, new[number], f"audit event {number} of {node_id}")
