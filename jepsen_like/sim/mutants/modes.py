"""Defects in the `floating` and `balanced` modes. They require `--workload gateway` and the matching mode."""

import asyncio
from functools import partial
from typing import Any

from jepsen_like.sim.patching import Defect, attribute, several
from raftstore.config.tables import BALANCED, FLOATING
from raftstore.gateway.deadline import GateDeadline
from raftstore.gateway.engine import Engine
from raftstore.gateway.health import GatewayHealth
from raftstore.gateway.installed import InstalledClients
from raftstore.gateway.modes import balanced, floating
from raftstore.gateway.modes.announcement import Announcement, AnnounceSchedule
from raftstore.gateway.modes.balanced import Balanced
from raftstore.gateway.modes.floating import Floating
from raftstore.gateway.reconciler import Reconciler
from raftstore.gateway.standby import WarmStandby
from raftstore.node import gateway_api
from raftstore.node.moves import takeover
from raftstore.node.moves.drain import Drain
from raftstore.node.moves.takeover import Takeovers
from raftstore.protocol.gateway_names import ADDRESS

FOREVER = 10**18


# --- both modes ----------------------------------------------------------------------------------------------
def _is_never_certain(original: Any) -> Any:
    """A gateway fetches like an ordinary `attach` caller, so an owner keeps a client that has just arrived."""
    return lambda *arguments, is_certain: original(*arguments)


def _arrives_again(original: Any) -> Any:
    """A client that was fetched and installed is released again when the node reports its arrival."""
    return lambda self, session, silent_ns: original(self, session._replace(epoch=-1), silent_ns)


async def _waits_for_nobody(self: Any, progress: Any, mine: list[str]) -> list[str]:
    return mine


def _overlooks_the_drain(original: Any) -> Any:
    """A drained gateway reports that it is ready."""
    return lambda self: None if self._store.why_drained() else original(self)


def _lets_go_when_leaving(original: Any) -> Any:
    """A drained gateway releases its clients immediately instead of when they are fetched."""

    async def start(engine: Any) -> None:
        def see(session: Any) -> None:
            client = engine.installed.clients.get(session.session_id)
            if engine.mode._context.is_leaving() and client is not None:
                engine.installed._void(client)

        engine.mode.see = see
        await original(engine)

    return start


# --- floating ------------------------------------------------------------------------------------------------
def _leaves_the_address(original: Any) -> Any:
    """A takeover moves the clients but not the virtual IP."""

    async def take_one(self: Any, gone: str, automatic: bool, session_id: str) -> Any:
        return session_id == ADDRESS or await original(self, gone, automatic, session_id)

    return take_one


def _never_asks_whether_held(original: Any) -> Any:
    """An announcement continues after the virtual IP has moved away."""
    return lambda *arguments, is_held, on_success: original(*arguments, lambda: True, on_success)


def _pushes_all(_original: Any) -> Any:
    """A drain hands the clients over together with the virtual IP."""

    async def let_follow(self: Any, progress: Any, mine: list[str], anchor: str) -> None:
        await asyncio.gather(*map(partial(self._hand_over, progress), mine))

    return let_follow


def _passes_on_after_any_failure(original: Any) -> Any:
    """A failed repeat announcement also moves the virtual IP."""

    async def manage_address(self: Any) -> None:
        await original(self)
        announcement = self._current_announcement()
        if announcement is not None and announcement.has_succeeded and announcement.failures:
            await self._context.pass_on(await self._context.get(ADDRESS))

    return manage_address


# --- the warm standby of floating ----------------------------------------------------------------------------
def _leaves_the_gate_open(original: Any) -> Any:
    """The gate is not closed; its deadline merely stops advancing."""

    def hold_shut(self: Any, pass_probes: Any) -> None:
        until_ns = self.gate.deadline_ns
        original(self, pass_probes)
        self.gate.open_until(until_ns)

    return hold_shut


def _passes_all_with_the_probes(original: Any) -> Any:
    def move_probes(self: Any, until_ns: int) -> None:
        original(self, until_ns)
        self.gate.open_until(until_ns)

    return move_probes


def _passes_probes_forever(original: Any) -> Any:
    return lambda self, until_ns: original(self, until_ns and FOREVER)


async def _removes_nobody(self: Any, others: list[str]) -> None:
    """Harmless by itself: the same thing happens when the data path fails."""


def _keeps_old_checks(original: Any) -> Any:
    def end_hold(self: Any) -> None:
        departures = self.departures
        original(self)
        self.departures = departures

    return end_hold


def _waits_for_all(original: Any) -> Any:
    async def switch(self: Any) -> None:
        if all(map(self._node.owns, self._present)):
            await original(self)

    return switch


def _calls_at_the_switch(original: Any) -> Any:
    def hand_over(self: Any, ours: Any) -> None:
        original(self, ours)
        self.path.call()

    return hand_over


def _stands_by_without_address(self: Any) -> bool:
    return self._installed.is_known and self._store.owner_of(ADDRESS) not in (None, self._node.node_id)


# --- balanced ------------------------------------------------------------------------------------------------
def _carries_at_once(original: Any) -> Any:
    """A client's packets pass as soon as it completes a handshake, regardless of who owns it."""

    async def fetch(self: Any, session_id: str) -> None:
        await self._data_path.carry(await self._sessions.get(session_id), self._table.entries[session_id])
        await original(self, session_id)

    return fetch


async def _takes_hint_for_proof(self: Any, session_id: str, remote: str) -> None:
    self._note_proofs({session_id: remote})


async def _follows_no_hint(self: Any, senders: Any) -> None:
    """The client must initiate the handshake itself, which a client that only listens never does."""


_OF_FLOATING: dict[str, Defect] = {
    "owner-insists-on-a-client": Defect(
        "An owner keeps a client for the first five seconds, although its packets arrive elsewhere.",
        "not_fetched",
        attribute(gateway_api, "Attachment", _is_never_certain),
    ),
    "fetched-client-installed-twice": Defect(
        "A fetched client is installed, released and installed again.",
        "needless_end",
        attribute(InstalledClients, "note_takeover", _arrives_again),
    ),
    "drain-releases-at-once": Defect(
        "A drained gateway stops serving its clients before they are fetched.",
        "needless_end",
        attribute(Engine, "start", _lets_go_when_leaving),
    ),
    "clients-leave-with-the-address": Defect(
        "A drain hands the clients over together with the virtual IP.",
        "drain",
        attribute(Drain, "_let_follow_anchor", _pushes_all),
    ),
    "address-not-taken-over": Defect(
        "Rule 1: A takeover leaves the virtual IP with the lost gateway.",
        "detour or liveness",
        attribute(Takeovers, "_take_one", _leaves_the_address),
    ),
    "former-holder-announces": Defect(
        "Rule 1: A gateway keeps announcing a virtual IP that it no longer holds.",
        "without_address",
        several(
            attribute(floating, "Announcement", _never_asks_whether_held),
            attribute(Announcement, "cancel", lambda _: lambda self: None),
        ),
    ),
    "fetched-before-the-announcement": Defect(
        "Rule 2: The holder fetches the clients before the cloud has moved the virtual IP.",
        "without_address",
        attribute(Floating, "is_announced", lambda _: lambda self: self.held_epoch() is not None),
    ),
    "anybody-serves-clients": Defect(
        "Rule 2: A gateway installs the clients that it owns, regardless of where the virtual IP is.",
        "without_address",
        several(
            attribute(Floating, "may_install", lambda _: lambda self, session_id: True),
            attribute(WarmStandby, "may_install", lambda _: lambda self, session_id: True),
        ),
    ),
    "holder-fetches-nobody": Defect(
        "Rule 2: The clients stay with the previous holder.",
        "not_fetched or liveness",
        attribute(Floating, "fetch_with", lambda _: lambda self, session: None),
    ),
    "takeover-spreads-clients": Defect(
        "Rule 3: A takeover spreads the clients over all gateways, and the holder has to fetch them.",
        "detour",
        attribute(takeover, "successor_rule", lambda _: lambda runtime, placement: placement.preferred_node),
    ),
    "announced-only-once": Defect(
        "Rule 4: A virtual IP that a late request has moved away is never reclaimed.",
        "unserved or liveness",
        attribute(AnnounceSchedule, "pauses_s", lambda _: lambda self: (10**6,)),
    ),
    "unannounced-address-stays": Defect(
        "Rule 5: A holder keeps a virtual IP that it cannot announce.",
        "unserved",
        attribute(floating, "ANNOUNCE_TRIES", lambda _: FOREVER),
    ),
    "failed-repetition-moves": Defect(
        "Rule 5: A holder passes the virtual IP on because a repeat announcement failed.",
        "needless_move",
        attribute(Floating, "_manage_address", _passes_on_after_any_failure),
    ),
    "warm-behind-an-open-gate": Defect(
        "A standby installs its warm clients while its gate is still open.",
        "two_gateways",
        attribute(GateDeadline, "hold_shut", _leaves_the_gate_open),
    ),
    "clients-pass-with-the-probes": Defect(
        "Letting probes through a standby's gate also lets client packets through.",
        "two_gateways",
        attribute(GateDeadline, "_move_probes", _passes_all_with_the_probes),
    ),
    "probes-pass-for-ever": Defect(
        "A standby's gate passes probes after its lease has expired.",
        "standby",
        attribute(GateDeadline, "_move_probes", _passes_probes_forever),
    ),
    "foreign-warm-clients-forgotten": Defect(
        "The gate opens for warm clients that another gateway serves.",
        "two_gateways",
        several(
            attribute(WarmStandby, "_remove_others", lambda _: _removes_nobody),
            attribute(InstalledClients, "adopt_leaving", lambda _: lambda self, session_ids: None),
        ),
    ),
    "look-from-before-the-switch": Defect(
        "The gate opens on a lease from before the switch, while other gateways' warm clients are still installed.",
        "two_gateways",
        several(
            attribute(WarmStandby, "_remove_others", lambda _: _removes_nobody),
            attribute(GateDeadline, "end_hold", _keeps_old_checks),
        ),
    ),
    "foreign-client-holds-all-up": Defect(
        "A standby opens its gate only when it owns all of its warm clients.",
        "gate_shut",
        attribute(WarmStandby, "_switch", _waits_for_all),
    ),
    "called-before-the-gate-opens": Defect(
        "A standby sends handshake initiations while its gate still drops them.",
        "standby",
        attribute(WarmStandby, "_hand_over", _calls_at_the_switch),
    ),
    "warm-without-a-release": Defect(
        "A previous holder becomes a standby before releasing its clients, and so keeps their handshakes.",
        "standby",
        attribute(WarmStandby, "_may_stand_by", lambda _: _stands_by_without_address),
    ),
    "removed-client-stays-warm": Defect(
        "A standby does not follow the table.",
        "standby",
        attribute(WarmStandby, "note_entry", lambda _: lambda self, session_id: None),
    ),
}
_OF_BALANCED: dict[str, Defect] = {
    "drain-pushes-at-once": Defect(
        "A drain does not wait for the load balancer.",
        "drain",
        attribute(Drain, "_await_fetches", lambda _: _waits_for_nobody),
    ),
    "drained-gateway-stays-ready": Defect(
        "A drained gateway passes the health check.",
        "drain",
        attribute(GatewayHealth, "why_not_serving", _overlooks_the_drain),
    ),
    "handshake-lets-packets-pass": Defect(
        "Rule 1: A client is served as soon as it completes a handshake, regardless of who owns it.",
        "two_gateways or without_proof",
        attribute(Reconciler, "_fetch", _carries_at_once),
    ),
    "hint-is-a-proof": Defect(
        "Rule 2: A packet from a client's endpoint moves the client.",
        "without_proof",
        attribute(Balanced, "_call", lambda _: _takes_hint_for_proof),
    ),
    "proof-used-again": Defect(
        "Rule 2: A previous owner fetches a client back with its old proof.",
        "without_proof or back_and_forth",
        several(
            attribute(Balanced, "note_fetched", lambda _: lambda self, session_id, binding: None),
            attribute(Balanced, "install_with", lambda _: lambda self, session_id: None),
        ),
    ),
    "proof-never-expires": Defect(
        "Rule 2: A gateway that has recovered uses stale proofs.",
        "without_proof",
        attribute(balanced, "PROOF_NS", lambda _: FOREVER),
    ),
    "hints-ignored": Defect(
        "Rule 3: No gateway sends handshake initiations to a client, so one that only listens is never found.",
        "unserved",
        attribute(Balanced, "_follow_hints", lambda _: _follows_no_hint),
    ),
    "calls-without-a-pause": Defect(
        "Rule 3: Each forged packet starts a round of handshake initiations.",
        "calls",
        attribute(balanced, "CALL_PAUSE_NS", lambda _: 0),
    ),
    "unhealthy-gateway-fetches": Defect(
        "Rule 4: A gateway initiates handshakes and fetches clients, although another gateway is healthier.",
        "unfit_fetch",
        attribute(Balanced, "_takes_clients", lambda _: lambda self: not self._context.is_leaving()),
    ),
    "takeover-left-to-fetches": Defect(
        "Rule 5: The clients of a lost gateway wait to be fetched, which never happens to those that only listen.",
        "unserved or liveness",
        attribute(Takeovers, "tick", lambda _: lambda self: None),
    ),
}
MODE_MUTANTS = _OF_FLOATING | _OF_BALANCED
MODE_OF = dict.fromkeys(_OF_FLOATING, FLOATING) | dict.fromkeys(_OF_BALANCED, BALANCED)  # the mode of each defect
