"""Defects in the way from a release to its `take`, and in the epochs and tokens that go with it."""

from typing import Any

from jepsen_like.sim.patching import Defect, attribute, edit, several
from raftstore.core.hand_over_messages import Released
from raftstore.node.calls.fetch import Fetch
from raftstore.node.handles.reconciler import Reconciler
from raftstore.node.handles.reconnect import Reconnect
from raftstore.node.handles.writes import HandleWrites
from raftstore.node.moves import hand_over as owner
from raftstore.node.moves.hand_over import HandOvers
from raftstore.node.serving.departures import Departures
from raftstore.node.serving.releaser import Releaser
from raftstore.ownership import transitions

_RAISES_EPOCH = "op[NUMBER_AT] == ops.take.number or ops.has_flag(op, ops.NEW_EPOCH)"


def _responds_first(original: Any) -> Any:
    def release(self: Any, departure: Any) -> Any:
        version = self._runtime.machine.sessions[departure.session_id].state_version
        for asker in departure.askers.values():
            asker.respond(Released(version, self._runtime.incarnation))
        return original(self, departure)

    return release


def _reuses_its_release(original: Any) -> Any:
    def in_hand(self: Any, record: Any) -> Any:
        if self._release is not None:
            return self._release._replace(version=record.state_version)
        return original(self, record)

    return in_hand


async def _does_not_wait(self: Any, hand_overs: Any) -> None:
    """Every wait for an open release ends at once."""


HAND_OVER_MUTANTS: dict[str, Defect] = {
    "owner-responds-before-it-stops": Defect(
        "An owner lets another node take the session before its `on_release` has ended.",
        "two_gateways or handles",
        attribute(HandOvers, "_release", _responds_first),
    ),
    "release-closes-early": Defect(
        "An owner acts again when its release has timed out, without raising the version first.",
        "dual_owner",
        attribute(HandOvers, "_begin_keeping", lambda _: HandOvers._close),
    ),
    "take-accepted-late": Defect(
        "The machine accepts a `take` although the owner has kept the session since.",
        "versions",
        edit(transitions._taker, "record.state_version != op[EXPECTED_VERSION_AT]", "not is_from_owner"),
    ),
    "take-for-another-version": Defect(
        "A node whose `take` came too late uses the same release for the session's current version.",
        "dual_owner or two_gateways or handles",
        attribute(Fetch, "in_hand", _reuses_its_release),
    ),
    "unjoined-process-releases": Defect(
        "A process that has not joined yet releases its predecessor's session, and the machine believes it.",
        "dual_owner",
        several(
            edit(transitions._taker, "owner is None or not is_from_owner", "owner is None"),
            edit(Releaser.wait_for_turn, "refusal := why_not_taken(self._runtime.core, request)", "refusal := None"),
        ),
    ),
    "owner-voids-its-release": Defect(
        "An owner binds a session that it has offered to another node.",
        "open_release",
        attribute(Departures, "why_refused", lambda _: lambda self, request: None),
    ),
    "stop-overtakes-the-take": Defect(
        "A node leaves while another one is taking its session.",
        "open_release",
        attribute(Releaser, "wait_until_over", lambda _: _does_not_wait),
    ),
    "release-never-kept": Defect(
        "A session whose taker has died stays unserved at its owner.",
        "open_release",
        attribute(HandOvers, "_set_timer", lambda _: lambda self, departure, expires_at_ms: None),
    ),
    "take-drops-the-last-value": Defect(
        "A reconnect does not store the last value that the owner has sent.",
        "handle_writes",
        edit(Reconnect._taking, "release.last_value if self._value is None else self._value", "self._value"),
    ),
    "value-in-hand-forgotten": Defect(
        "A reconnect drops the last value that it holds when it loses the owner.",
        "handle_writes",
        attribute(Fetch, "_last_value_of", lambda _: lambda self, version: None),
    ),
    "value-lost-in-a-take": Defect(
        "A session loses its value when another node takes it.",
        "linearizable",
        edit(transitions._reconnect, "if value is not None:", "if value is not None or is_move:"),
    ),
    "kicked-session-roams": Defect(
        "A reconnect takes a session whose handle has been told that it ends.",
        "ends",
        edit(owner._why_not_shared, "departure.end_reason is not None and", "False and"),
    ),
    "timed-out-call-withdraws": Defect(
        "An owner serves a client again after each call that was too short, so that no retry moves it.",
        "open_release",
        edit(Fetch.finish, "not time.is_nearly_over", "True"),
    ),
    "end-stops-renewing": Defect(
        "A session is renewed only during the release for a move, and expires during that for an `end`.",
        "open_release",
        edit(HandleWrites.may_renew, "return is_releasing", 'return entry.handle.reason == "MOVED" and is_releasing'),
    ),
    "tokens-take-turns": Defect(
        "An older token evicts a newer one if both reach the same node.",
        "races",
        edit(Reconnect._check_race, "self._token is None and self.registry", "self.registry"),
    ),
    "take-keeps-epoch": Defect(
        "The epoch is not incremented when another node takes a session.",
        "dual_owner",
        edit(transitions._reconnect, _RAISES_EPOCH, "ops.has_flag(op, ops.NEW_EPOCH)"),
    ),
    "reconnect-keeps-epoch": Defect(
        "A reconnect at the owner gives the new handle the epoch of the previous one.",
        "handles",
        edit(transitions._reconnect, _RAISES_EPOCH, "op[NUMBER_AT] == ops.take.number"),
    ),
    "arrival-keeps-epoch": Defect(
        "`on_arrival` gets a handle with the epoch of the previous one.",
        "handles",
        attribute(Reconciler, "needs_new_epoch", lambda _: lambda self, record: False),
    ),
}
