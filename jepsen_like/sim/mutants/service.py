"""Defects that interrupt service, or that affect `Hook` and `attach`. They require `--workload gateway`."""

import asyncio
from typing import Any

from jepsen_like.sim.patching import Defect, attribute, edit, patched, several
from raftstore.core import membership
from raftstore.errors import OutcomeUnknown, Unavailable
from raftstore.gateway.deadline import GateDeadline
from raftstore.hook.clients import VpnClients
from raftstore.hook.gateway import Hook
from raftstore.hook.logins import Logins
from raftstore.hook.watch import VpnWatch
from raftstore.node import node
from raftstore.node.calls.attach import Attachment
from raftstore.node.gateway_api import GatewayApi
from raftstore.node.moves.drain import Drain
from raftstore.node.moves.outages import Outages
from raftstore.node.requests.scans import usable
from raftstore.node.serving.releaser import Releaser
from raftstore.ownership import gateway_reports, sweep, ungated
from raftstore.ownership.records import TERMINATED
from raftstore.raft.election import Elections


def _waits_for_every_client(original: Any) -> Any:
    """The gate's deadline advances only when a check finds no foreign client at all. Hooks share this rule."""

    def cleared(self: Any, check: Any, must_leave: Any) -> Any:
        original(self, check, must_leave)
        return None if must_leave else check

    return cleared


def _forgets_ended(original: Any) -> Any:
    """A gateway without a gate is assumed to have released every terminated session."""
    return lambda machine, record: record.state != TERMINATED and original(machine, record)


def _doubt_is_a_refusal(original: Any) -> Any:
    async def run(self: Any, driver: Any) -> Any:
        try:
            return await original(self, driver)
        except OutcomeUnknown as unknown:
            raise Unavailable(unknown.reason, "the call has timed out") from None

    return run


def _skips_frozen(original: Any) -> Any:
    """A drain skips a session that is still arriving, and does not count it."""

    async def move_away(self: Any, session_id: str) -> Any:
        return usable(self._runtime, session_id) is not None and await original(self, session_id)

    return move_away


def _renews_seldom(original: Any) -> Any:
    """A hook checks for sessions to renew only four times per TTL."""

    async def renew(self: Any) -> None:
        await original(self)
        await asyncio.sleep(self.node.config.sessions.ttl_default_ms / 4_000)

    return renew


def _thaws_at_lost_owners(original: Any) -> Any:
    """A frozen session is thawed although its owner is lost, so its reattach window expires."""

    def offer(self: Any, record: Any, now_ms: int, found: dict[str, int]) -> Any:
        with patched(sweep, "is_lost", lambda node, now_ms: False):
            return original(self, record, now_ms, found)

    return offer


def _all_are_reports(_original: Any) -> Any:
    return lambda node_id, entry, node_ids: True


_ONLY_BEGINS = "()\nself._departures.begin(departure, MOVED, self._application.handles.end)"

SERVICE_MUTANTS: dict[str, Defect] = {
    "removals-shut-the-gate": Defect(
        "The gate's deadline advances only when no client at all is leaving the kernel.",
        "gate_shut",
        attribute(GateDeadline, "cleared", _waits_for_every_client),
    ),
    "releases-shut-the-gate": Defect(
        "The deadline of a hook's gate advances only when no client at all is being released.",
        "gate_shut",
        attribute(GateDeadline, "cleared", _waits_for_every_client),
    ),
    "short-disk-keeps-clients": Defect(
        "A gateway that is low on disk space counts as healthy, but refuses its own renewals and moves.",
        "needless_end or unserved",
        several(
            attribute(GatewayApi, "priority_node", lambda _: property(lambda self: self.node)),
            attribute(GatewayApi, "disk_problem", lambda _: lambda self: None),
        ),
    ),
    "taken-without-an-order": Defect(
        "The sessions of a lost gateway without a gate can be failed over without an operator's order.",
        "without_order",
        attribute(ungated, "is_held", lambda _: lambda machine, record: False),
    ),
    "revived-without-a-release": Defect(
        "An ended session is revived elsewhere, although its gateway has no gate and has not released it.",
        "without_order",
        attribute(ungated, "is_held", _forgets_ended),
    ),
    "doubt-is-a-refusal": Defect(
        "`attach` refuses its caller although one of its operations may still commit.",
        "refused_attach",
        attribute(Attachment, "run", _doubt_is_a_refusal),
    ),
    "outage-releases-all": Defect(
        "A hook disconnects all its clients when its lease expires, although no other node has taken them.",
        "needless_end",
        attribute(Hook, "_may_keep", lambda _: lambda self, reason: False),
    ),
    "releases-time-out-in-the-queue": Defect(
        "The timeout for a release runs while the release is still queued.",
        "drain",
        attribute(Releaser, "limit", lambda _: lambda self, at_once: None),
    ),
    "any-timeout-accepted": Defect(
        "Election timeouts shorter than a round trip are accepted, and nodes do not back off.",
        "unserved",
        several(
            attribute(membership, "why_too_short", lambda _: lambda now, wanted, answer_ns: None),
            attribute(Elections, "_note_failure", lambda _: lambda self, now: None),
        ),
    ),
    "first-back-takes-all": Defect(
        "After an outage, the first node with a lease takes over from the other healthy nodes.",
        "needless_move",
        attribute(Outages, "wait_ms", lambda _: lambda self, now_ms: 0),
    ),
    "drain-skips-frozen": Defect(
        "A drain neither moves nor counts the sessions that are still arriving.",
        "drain",
        attribute(Drain, "_move_away", _skips_frozen),
    ),
    "moved-in-bulk-without-a-release": Defect(
        "A drain moves sessions in bulk, although the gateway has not released them.",
        "fenced or two_gateways",
        several(
            edit(Drain._move_all, "not runtime.application.needs_release()", "True"),
            edit(Releaser._is_prompt, "self._application.is_awaited(session_id) or ", ""),
            edit(Releaser._release_each, "self.release(departure, MOVED)", _ONLY_BEGINS),
        ),
    ),
    "drain-into-an-unfit-gateway": Defect(
        "The only working gateway is drained without force, although no other one can serve.",
        "drain",
        attribute(Drain, "_is_too_unfit", lambda _: lambda self, fitness: False),
    ),
    "undone-drain-goes-on": Defect(
        "A drain that was undone still moves the sessions that are waiting for their release.",
        "drain",
        attribute(Drain, "_why_aborted", lambda _: lambda self: None),
    ),
    "hook-renews-seldom": Defect(
        "A hook checks for sessions to renew only four times per TTL.",
        "needless_end",
        attribute(Hook, "_renew", _renews_seldom),
    ),
    "stray-entry-is-a-report": Defect(
        "Any entry under `gateway/` counts as the report of a lost gateway without a gate.",
        "unserved",
        several(
            attribute(node, "check_names", lambda _: lambda changes, table, node_ids: None),
            attribute(gateway_reports, "is_report", _all_are_reports),
            attribute(ungated, "is_report", _all_are_reports),
        ),
    ),
    "thawed-at-a-lost-owner": Defect(
        "A session that was moved to a lost node is thawed there, so its reattach window expires.",
        "needless_end",
        attribute(sweep.DueIndex, "_offer", _thaws_at_lost_owners),
    ),
    "release-names-a-foreign-connection": Defect(
        "A hook's `release` gets the current session, even if another gateway has bound it.",
        "hook_calls",
        edit(Hook._release, "_as_served_by(self.node.node_id, served, current)", "current"),
    ),
    "only-the-list-releases": Defect(
        "A hook is not called for a lost session, so its client stays until the VPN's list shows it as a stray.",
        "hook_calls",
        edit(Hook._try_release, "await self._release(session_id, session)", "pass"),
    ),
    "logins-are-not-recorded": Defect(
        "A hook is told that its VPN admits clients without asking, although they have asked.",
        "hook_calls",
        attribute(Logins, "note", lambda _: lambda self, login: None),
    ),
    "absence-aborts-logins": Defect(
        "The release of a session without a client also stops a login that has begun since the last list.",
        "hook_calls",
        attribute(VpnWatch, "has_no_earlier_login", lambda _: lambda self, session_id: False),
    ),
    "hook-keeps-lost-clients": Defect(
        "A hook does not release the sessions that its node has lost.",
        "without_order or two_gateways",
        attribute(VpnClients, "lose", lambda _: lambda self, session_id: None),
    ),
}
