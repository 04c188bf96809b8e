"""Detects an outage from the clients' own traffic, which reveals faults that checks and probes miss.

A client that sends is known to be online. A silent one may be cut off, or may simply have left, and no gateway can tell
which. Silence is therefore an outage only if many clients share it, or a probe confirms it.

The rule `raftstore:clients_unanswered` in `deploy/alerts.yml` makes the same decision from the metrics.
"""

from collections.abc import Iterable, Iterator, Mapping

from raftstore.manage.status.conntrack import with_full_table
from raftstore.manage.status.takeover import STEP_NAMES
from raftstore.manage.views import GONE, Views, answers, rows
from raftstore.status import Status
from raftstore.system.wording import counted, listed

SEVERAL_CLIENTS = 2  # This many unanswered clients are an outage even if probes pass. One may talk to a dead host.
# This many silent clients are an outage, because so many rarely leave together. A gateway warns at the same number.
MANY_SILENT_CLIENTS = 10
INBOUND_STEPS = ("handshake", "tunnel", "virtual_ip")
NAMED_MAX = 3  # how many clients of each kind a message names
WHAT_TO_CHECK = "Check the servers, forwarding on the gateways, and the return path"
IF_ONLINE = "Silent clients may simply be offline. If they are not, check the network path to the gateways"
CHECK_HANDSHAKES = "Compare their preshared keys, and check whether a filter drops the gateways' responses"
CHECK_FILTERS = "With proxy ARP, also check for address filters in the switch or the hypervisor"


def about_traffic(views: Views) -> str:
    """Report an outage, or else any silent clients and failed trials. Otherwise return an empty string."""
    if outage := about_unanswered_clients(views):
        return outage
    statuses = answers(views)
    if (silent := sum(map(_silent_at, statuses.values()))) and not _may_be_answering(views):
        return _join(_about_silence(silent), _about_trials(statuses), IF_ONLINE)
    return _about_trials(statuses)


def about_unanswered_clients(views: Views) -> str:
    """Report that clients get no answer from any gateway, and what to check. Otherwise return an empty string."""
    if _may_be_answering(views):
        return ""
    statuses = answers(views)
    trials = _about_trials(statuses)

    sending = sum(map(_unanswered_at, statuses.values()))
    suspect = next(_suspects_for_requests(statuses), "")
    if sending >= SEVERAL_CLIENTS or suspect:
        who = counted(sending, "client sends requests and gets", "clients send requests and get")
        if full := sorted(name for name in with_full_table(views) & statuses.keys() if _unanswered_at(statuses[name])):
            return f"{who} no answer from any gateway. The conntrack table of {listed(full)} is full"
        return _join(
            f"{who} no answer from any gateway", suspect, trials, *_what_to_check(statuses), _about_move(statuses)
        )

    silent = sum(map(_silent_at, statuses.values()))
    suspect = next(_suspects_for_silence(statuses), "")
    if silent >= MANY_SILENT_CLIENTS or suspect:
        return _join(_about_silence(silent), suspect, trials, IF_ONLINE)
    return ""


def _join(*sentences: str) -> str:
    return ". ".join(filter(None, sentences))


def _about_silence(count: int) -> str:
    return f"{counted(count, 'recently active client does', 'recently active clients do')} not respond to handshakes"


def _about_trials(statuses: Mapping[str, Status]) -> str:
    """Report which gateways have held the virtual IP without answering clients, or return an empty string."""
    for status in statuses.values():
        if "address" in status and (tried := status["address"]["tried"]):
            return f"The virtual IP was tried at {', '.join(tried)} without success"
    return ""


def _unanswered_at(status: Status) -> int:
    return status["traffic"]["unanswered_clients"] if "traffic" in status else 0


def _silent_at(status: Status) -> int:
    return status["traffic"]["silent_clients"] if "traffic" in status else 0


def _what_to_check(statuses: Mapping[str, Status]) -> Iterator[str]:
    """Yield advice for the unanswered clients.

    The two kinds of unanswered client have different causes.
    """
    traffic = [status["traffic"] for status in statuses.values() if "traffic" in status]
    without_handshake = _some(name for each in traffic for name in each.get("without_handshake", []))
    without_reply = _some(name for each in traffic for name in each.get("without_reply", []))
    if without_handshake:
        yield f"No handshake completes for {without_handshake}. {CHECK_HANDSHAKES}"
    if without_reply:
        yield f"No reply reaches {without_reply}"
    if without_reply or not without_handshake:
        yield WHAT_TO_CHECK
    if without_reply and not any(map(_masquerades, statuses.values())):
        yield CHECK_FILTERS


def _about_move(statuses: Mapping[str, Status]) -> str:
    """Suggest a move if no other gateway has been tried, because a few clients do not start a trial."""
    addresses = [status["address"] for status in statuses.values() if "address" in status]
    others = [
        name for name, status in statuses.items() if "address" not in status and status.get("fitness") == "healthy"
    ]
    if not addresses or not others or any(address["tried"] for address in addresses):
        return ""
    return f"To try another gateway, run `raftstore wireguard move --to {others[0]}`"


def _some(names: Iterable[str]) -> str:
    return ", ".join(sorted(names)[:NAMED_MAX])


def _masquerades(status: Status) -> bool:
    return status.get("settings", {}).get("masquerade") == "true"


def _suspects_for_requests(statuses: Mapping[str, Status]) -> Iterator[str]:
    """Yield the probe steps that may explain unanswered requests.

    A closed step may be intentional, but proves nothing in the gateway's favor. An unknown one is never a fault.
    """
    for name, status in statuses.items():
        for step, result in status.get("probed", {}).items():
            if _unanswered_at(status) and result not in ("passes", "unknown"):
                yield _about_step(name, step)


def _suspects_for_silence(statuses: Mapping[str, Status]) -> Iterator[str]:
    """Yield the probe steps that may explain silent clients.

    Only an inbound step can explain silence. A closed one has never passed, so it cannot explain a change.
    """
    for name, status in statuses.items():
        for step, result in status.get("probed", {}).items():
            if _silent_at(status) and step in INBOUND_STEPS and result in ("fails", "disputed"):
                yield _about_step(name, step)


def _about_step(node_id: str, step: str) -> str:
    return f"{node_id} does not pass the probe at {STEP_NAMES.get(step, step)}"


def _may_be_answering(views: Views) -> bool:
    """Return whether any gateway may be answering clients.

    Without a traffic report, a gateway that owns sessions may still be answering clients, unless it is gone.
    """
    measured = {name: status["traffic"] for name, status in answers(views).items() if "traffic" in status}
    if any(traffic["is_answering"] for traffic in measured.values()):
        return True
    return any(row.sessions and row.state != GONE for row in rows(views) if row.node not in measured)
