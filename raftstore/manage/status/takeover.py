"""Summarizes whether each gateway could take over now, in a few words for a table."""

import textwrap
from enum import StrEnum
from typing import NamedTuple

from raftstore.config.tables import FLOATING
from raftstore.manage.majority import has_majority_without
from raftstore.manage.status.conntrack import with_full_table
from raftstore.manage.views import (
    DRAINING,
    GONE,
    NO_ANSWER,
    NO_MEMBER,
    SERVES,
    Row,
    Unanswered,
    View,
    Views,
    answers,
    best_of,
    lease_of,
    rows,
)
from raftstore.status import ProbeResult, Status

REASON_SHOWN = 60  # characters of a fault in the table. The remarks or the verdict have the full text.
UNREACHED = "no probe reaches it"
STEP_NAMES = {"virtual_ip": "virtual IP", "return_path": "return path"}


class Readiness(StrEnum):
    """Whether a gateway could take over. `UNKNOWN` is no cause for alarm."""

    YES = "yes"
    UNKNOWN = "unknown"
    DOUBTFUL = "doubtful"
    NO = "no"


class Takeover(NamedTuple):
    """Whether a gateway could take over now. `str` formats it as a table cell."""

    answer: Readiness
    reason: str = ""

    @property
    def is_unfit(self) -> bool:
        """Whether there is evidence against the gateway."""
        return self.answer in (Readiness.DOUBTFUL, Readiness.NO)

    def __str__(self) -> str:
        return f"{self.answer}: {self.reason}" if self.reason else self.answer.value


def takeovers(views: Views) -> dict[str, Takeover]:
    """Assess each gateway. Witnesses are not gateways, nor are nodes whose programs use sessions directly."""
    if not any("clients" in view for view in views.values() if not isinstance(view, Unanswered)):
        return {}
    gateways = [row for row in rows(views) if _is_gateway(row, views)]
    holder = _holder(views, gateways)
    is_alone = sum(row.state != GONE for row in gateways) == 1
    found = {row.node: _judge(row, views[row.node], holder, is_alone=is_alone) for row in gateways}
    full = with_full_table(views)
    for name, takeover in found.items():
        if name in full and not takeover.is_unfit:
            found[name] = Takeover(Readiness.UNKNOWN, "its conntrack table is full")
        elif takeover.reason == UNREACHED and found.keys() - full == {name}:
            found[name] = Takeover(Readiness.UNKNOWN, "no other gateway can probe it now")
    return found


def _holder(views: Views, gateways: list[Row]) -> str | None:
    """The gateway with the virtual IP, if there is one. If it does not answer, its sessions give it away."""
    statuses = answers(views)
    for name, status in statuses.items():
        if "address" in status:
            return name
    if not any(status.get("mode") == FLOATING for status in statuses.values()):
        return None
    silent = [row for row in gateways if row.node not in statuses and row.sessions]
    return max(silent, key=lambda row: row.sessions or 0).node if silent else None


def _is_gateway(row: Row, views: Views) -> bool:
    """Return whether a node is a gateway.

    A silent node counts as a gateway if it has ever had a lease, which a witness never has.
    """
    view = views[row.node]
    if isinstance(view, Unanswered):
        return lease_of(best_of(views), row.node) is not None and row.state != NO_MEMBER
    return "clients" in view


def _judge(row: Row, view: View, holder: str | None, *, is_alone: bool) -> Takeover:
    if isinstance(view, Unanswered):
        is_unknown = row.state in (SERVES, NO_ANSWER)
        return Takeover(Readiness.UNKNOWN, "no answer") if is_unknown else Takeover(Readiness.NO, row.state)
    if row.state == DRAINING or not view["quorum"]:
        return Takeover(Readiness.NO, row.state)
    if holder is not None and holder != row.node and not has_majority_without(view, holder):
        return Takeover(Readiness.NO, f"no majority without {holder}")
    if failing := _steps(view, "fails"):
        return Takeover(Readiness.NO, f"the probe fails at {failing[0]}")
    fitness = view.get("fitness")
    if fitness in ("doubtful", "unable"):
        return Takeover(Readiness.DOUBTFUL if fitness == "doubtful" else Readiness.NO, _shortened(view.get("trouble")))
    if row.state != SERVES:
        return Takeover(Readiness.NO, _shortened(view["not_ready"]) or row.state)
    if "announce_problem" in view:  # Its rank is unaffected, so it would still try.
        return Takeover(Readiness.DOUBTFUL, "the check of its announce program fails")
    if "vpn_problem" in view:  # Its rank is unaffected if the check has no verdict.
        return Takeover(Readiness.DOUBTFUL, "its VPN does not answer, or admits nobody")
    if differing := view.get("differs_in"):  # It is unknown which gateway is right.
        return Takeover(Readiness.UNKNOWN, _shortened(f"the gateways differ in {', '.join(differing)}"))
    if disputed := _steps(view, "disputed"):
        return Takeover(Readiness.UNKNOWN, f"the probe fails at {disputed[0]}, cause unclear")
    if "probed" in view and view["probed"].get("handshake") != "passes":
        return Takeover(Readiness.UNKNOWN, "no other gateway is up to probe it" if is_alone else UNREACHED)
    if "probed" in view and (forwarding := view["probed"].get("forwarding")) != "passes":
        # A handshake passes immediately, but a step needs several attempts to fail. Until then it is unknown.
        why = "no gateway passes forwarding" if forwarding == "closed" else "forwarding is not proven"
        return Takeover(Readiness.UNKNOWN, why)
    return Takeover(Readiness.YES, _reservation(view))


def full_reason(takeover: Takeover, status: Status) -> str:
    """Return the reason without the truncation that the table needs."""
    for text in (status.get("trouble"), status["not_ready"]):
        if text and takeover.reason == _shortened(text):
            return text
    return takeover.reason


def _reservation(status: Status) -> str:
    """The caveat for a yes, or an empty string."""
    if status.get("fitness") == "strained":
        return f"but {_shortened(status.get('trouble'))}"
    if "probed" not in status:
        return "not probed"
    closed = _steps(status, "closed")
    return f"no gateway passes {closed[0]}" if closed else ""


def _steps(status: Status, result: ProbeResult) -> list[str]:
    """The probe steps with this result. Each builds on the previous ones, so the first is the most informative."""
    return [STEP_NAMES.get(step, step) for step, found in status.get("probed", {}).items() if found == result]


def _shortened(sentence: str | None) -> str:
    return textwrap.shorten(sentence or "", REASON_SHOWN, placeholder=" ...")
