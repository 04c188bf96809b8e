"""Detects an outage from the clients' own traffic, which reveals faults that checks and probes miss.

The rule `raftstore:clients_unanswered` in `deploy/alerts.yml` makes the same decision from the metrics.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from raftstore.manage.takeover import STEP_NAMES
from raftstore.manage.views import GONE, Views, answers, rows
from raftstore.status import Status

SEVERAL_CLIENTS = 2  # This many unanswered clients are an outage even if probes pass. One may talk to a dead host.
COUNTING_MS = 15_000  # A new holder of the virtual IP needs up to this long to count its unanswered clients.
WHAT_TO_CHECK = "Check the servers, forwarding on the gateways, and the return path"


def about_unanswered_clients(views: Views) -> str:
    """Report that clients get no answer from any gateway, and what to check. Otherwise return an empty string."""
    statuses = answers(views)
    asked = {name: status for name, status in statuses.items() if _unanswered_at(status)}
    count = sum(map(_unanswered_at, asked.values()))
    suspects = [suspect for name, status in asked.items() for suspect in _steps_not_passed(name, status)]
    if _may_be_answering(views):
        return ""
    if count >= SEVERAL_CLIENTS:
        who = f"{count} clients send requests and get"
    elif suspects:
        who = "1 client sends requests and gets"
    elif any(map(_has_just_inherited_outage, statuses.values())):
        who = "Clients have sent requests and got"
    else:
        return ""
    sentences = [f"{who} no answer from any gateway", *suspects[:1], about_trials(statuses), WHAT_TO_CHECK]
    return ". ".join(filter(None, sentences))


def about_trials(statuses: Mapping[str, Status]) -> str:
    """Report which gateways have held the virtual IP without answering clients, or return an empty string."""
    for status in statuses.values():
        if "address" in status and (tried := status["address"].get("tried")):
            return f"The virtual IP was tried at {', '.join(tried)} without success"
    return ""


def _unanswered_at(status: Status) -> int:
    return status["traffic"]["unanswered_clients"] if "traffic" in status else 0


def _has_just_inherited_outage(status: Status) -> bool:
    """Without this, each move in a round of trials would seem to end the outage for some seconds."""
    if "address" not in status:
        return False
    address = status["address"]
    return bool(address.get("tried")) and address.get("held_ms", COUNTING_MS) < COUNTING_MS


def _steps_not_passed(node_id: str, status: Status) -> Iterator[str]:
    """A closed step may be intentional, but proves nothing in the gateway's favor. An unknown one is never a fault."""
    for step, result in status.get("probed", {}).items():
        if result not in ("passes", "unknown"):
            yield f"{node_id} does not pass the probe at {STEP_NAMES.get(step, step)}"


def _may_be_answering(views: Views) -> bool:
    """Without a traffic report, a gateway that owns sessions may still be answering clients, unless it is gone."""
    measured = {name: status["traffic"] for name, status in answers(views).items() if "traffic" in status}
    if any(traffic["is_answering"] for traffic in measured.values()):
        return True
    return any(row.sessions and row.state != GONE for row in rows(views) if row.node not in measured)
