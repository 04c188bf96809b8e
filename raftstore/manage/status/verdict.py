"""Finds what is wrong with a cluster. The *verdict* is the worst problem, with the command that fixes it.

A verdict is built only from problems, and each problem has a `Cause`, so every nonzero exit status has a name.
"""

import time
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import NamedTuple

from raftstore.config import ClusterConfig
from raftstore.manage.certificates.unenforced import about_unenforced
from raftstore.manage.cluster import OPERATOR
from raftstore.manage.errors import CHECK_DNS, USE_OWN_RELEASE
from raftstore.manage.starting import runs_as_services, service_start
from raftstore.manage.status.audit_space import about_audit_space
from raftstore.manage.status.callers import about_due_callers
from raftstore.manage.status.causes import Cause, Condition, condition_of
from raftstore.manage.status.conntrack import about_full_owners, about_full_standbys
from raftstore.manage.status.drained_nodes import drained_standbys, drained_survivors
from raftstore.manage.status.gateways import about_differences, about_machines, about_refused_clients
from raftstore.manage.status.links import about_missing_links
from raftstore.manage.status.split_brain import about_two_clusters, about_two_holders
from raftstore.manage.status.takeover import STEP_NAMES, Readiness, Takeover, full_reason, takeovers
from raftstore.manage.status.traffic import about_unanswered_clients
from raftstore.manage.views import (
    DRAINING,
    GONE,
    NO_ANSWER,
    NO_MEMBER,
    NO_QUORUM,
    NOT_STARTED,
    SERVES,
    Row,
    TimedOut,
    TooOld,
    Unanswered,
    Unresolved,
    View,
    Views,
    answers,
    best_of,
    current_answers,
    in_words,
    is_sticky,
    lease_of,
    log_ends,
    member_ids,
    rows,
    why_not_serving,
)
from raftstore.members import HOLD_VARIABLE
from raftstore.status import LeaseStatus, ProbeStep, Status
from raftstore.system.shell import shell_command
from raftstore.system.wording import are_drained, counted, listed, sessions_wait

# Clients can be connected to a gateway that fails these steps of the probe, and still reach nothing.
STEPS_BEHIND_TUNNEL: tuple[ProbeStep, ...] = ("forwarding", "return_path")
ROTATE_CA = "raftstore cert rotate-ca"
JUST_STARTED = "the gateway has just started"  # the start of the reason that such a gateway gives
NOT_REPORTED_YET = "the others do not know yet that it is healthy"  # its next reason. A failed report lengthens it.
RULE_OUT_SLOWNESS = "rule out a slow network with a longer --timeout"
STILL_STARTING = "The gateways are still starting, so the VPN may not be up yet. Check again in a few seconds"


class Verdict(NamedTuple):
    """The most important thing to know about a cluster. `str` formats it as one line."""

    condition: Condition
    """The machine-readable condition."""
    sentence: str
    """The human-readable description."""
    command: str = ""
    """The command that fixes the problem, if there is one."""

    def __str__(self) -> str:
        return _line(self.sentence, self.command)


class Problem(NamedTuple):
    """One thing that is wrong with a cluster. `str` formats it as one line."""

    cause: Cause
    sentence: str
    command: str = ""  # the command that fixes it, if there is one

    def __str__(self) -> str:
        return _line(self.sentence, self.command)


def _line(sentence: str, command: str) -> str:
    return f"{sentence}: {command}" if command else f"{sentence}."


def verdict(views: Views, config: ClusterConfig | None = None) -> Verdict:
    """Return the worst problem, and what to run.

    `views` come from `ask_until_settled`. `config` shows that there are gateways even if none of them answers, and
    leads to this machine's file `revoked`.
    """
    found = list(problems(views, config))
    if not found:
        return Verdict(Condition.OK, "The cluster serves")
    return Verdict(condition_of(problem.cause for problem in found), found[0].sentence, found[0].command)


def problems(views: Views, config: ClusterConfig | None = None) -> Iterator[Problem]:
    """Yield all problems, in the order in which to fix them. Consequences of a lost majority are omitted."""
    answered = answers(views)
    current = current_answers(views)
    if two_clusters := about_two_clusters(views):
        yield Problem(Cause.TWO_CLUSTERS, two_clusters)
    if two_holders := about_two_holders(views):
        yield Problem(Cause.TWO_HOLDERS, two_holders)
    yield from _expired_certificates(views)
    yield from _forgotten_commits(views)
    yield from _divergence(views)
    if not any(status["quorum"] for status in answered.values()):
        yield _without_majority(views, config)
        return
    yield from _outages(views)
    yield from at_removed_nodes(views)
    yield from (Problem(Cause.GATEWAYS_DIFFER, sentence) for sentence in about_differences(answered))
    yield from duplicate_nodes(views)
    yield from _node_problems(views, config)
    if missing_links := about_missing_links(views):
        yield Problem(Cause.LINK_MISSING, missing_links)
    for name, status in answered.items():
        if why := status["worker_group_problem"]:
            yield Problem(Cause.WORKER_GROUP_REFUSED, f"{name} cannot admit the group of its workers: {why}")
    yield from (Problem(Cause.CLIENTS_REFUSED, sentence) for sentence in about_refused_clients(current))
    yield from (Problem(Cause.DOCTOR_OBJECTS, sentence) for sentence in about_machines(answered))
    yield from (Problem(Cause.GATEWAY_WARNS, sentence) for sentence in about_full_standbys(views))
    for name, status in answered.items():
        if status.get("warnings"):
            yield Problem(Cause.GATEWAY_WARNS, f"The nodes serve, but {name} has a problem. See its warnings")
    for name, status in current.items():
        has_gateway = "clients" in status  # It rebinds its clients automatically, or has disconnected them on purpose.
        if not has_gateway and (unserved := about_unserved(name, status)):
            yield Problem(Cause.SESSIONS_UNSERVED, unserved)
    if config is not None and (unenforced := about_unenforced(views, config)):
        yield Problem(Cause.REVOCATION_UNENFORCED, *unenforced)
    yield from missing_standby(views)
    if audit_space := about_audit_space(views):
        yield Problem(Cause.AUDIT_FILLS_DISK, audit_space)
    yield from due_certificates(views)
    yield from _incomplete_trails(views)


def _incomplete_trails(views: Views) -> Iterator[Problem]:
    """Yield a problem for each node whose audit files have lost events, or are not being written."""
    for name, status in answers(views).items():
        if why := status["audit_problem"]:
            yield Problem(Cause.AUDIT_INCOMPLETE, f"The audit trail of {name} is incomplete: {why}")


def duplicate_nodes(views: Views) -> list[Problem]:
    """A problem for each claim of a member's id that a node has recently refused."""
    claims = dict.fromkeys(claim for status in answers(views).values() for claim in status["duplicates"])
    remedy = "Find out which machine is the copy, and disable its service. The refused one may be the real node"
    return [Problem(Cause.DUPLICATE_NODE, f"{claim[0].upper()}{claim[1:]}. {remedy}") for claim in claims]


def _expired_certificates(views: Views) -> Iterator[Problem]:
    expired = [name for name, view in views.items() if _certificate_has_expired(view)]
    if any(_is_authority_due(status) for name, status in answers(views).items() if name in expired):
        yield Problem(Cause.CERTIFICATE_EXPIRED, "Certificates have expired, and their CA is due too", ROTATE_CA)
    elif expired:
        sentence = (
            "Certificates have expired. Run this on the machine with ca.key, and copy the new files to their nodes"
        )
        yield Problem(Cause.CERTIFICATE_EXPIRED, sentence, shell_command("raftstore cert renew", *expired))


def due_certificates(views: Views) -> Iterator[Problem]:
    """Yield a problem for the CAs that must be replaced soon, one for the other nodes, and one for each caller."""
    statuses = answers(views)
    ends_ms = {
        name: end_ms
        for name, status in statuses.items()
        if (end_ms := status["certificate_end_ms"]) and _has_come(status["certificate_renew_ms"])
    }
    if with_due_ca := [name for name in ends_ms if _is_authority_due(statuses[name])]:
        yield Problem(Cause.CERTIFICATE_DUE, f"The CA of {listed(with_due_ca)} expires soon. Replace it", ROTATE_CA)
    if names := [name for name in ends_ms if name not in with_due_ca]:
        end = datetime.fromtimestamp(min(ends_ms[name] for name in names) / 1_000, UTC)
        sentence = (
            f"The certificate of {listed(names)} is valid until {end:%Y-%m-%d %H:%M} UTC. Run this on the "
            "machine with ca.key, and install the new bundles"
        )
        if len(names) == len(statuses):  # They were issued together with the operator's.
            names.append(OPERATOR)
        yield Problem(Cause.CERTIFICATE_DUE, sentence, shell_command("raftstore cert renew", *names))
    if not with_due_ca:  # No certificate outlasts its CA.
        yield from (Problem(Cause.CERTIFICATE_DUE, *about) for about in about_due_callers(views))


def _is_authority_due(status: Status) -> bool:
    return _has_come(status["authority_renew_ms"])


def _has_come(wall_ms: int | None) -> bool:
    """Whether this time of a certificate has come. A node without TLS reports None."""
    return wall_ms is not None and 0 < wall_ms <= time.time() * 1_000


def _certificate_has_expired(view: View) -> bool:
    if isinstance(view, Unanswered):
        return view.certificate_expired
    return _has_come(view["certificate_end_ms"])


def _forgotten_commits(views: Views) -> Iterator[Problem]:
    """Yield a problem if nodes have stopped, because they have committed entries that their cluster lacks."""
    peers = [peer for status in answers(views).values() for peer in status["peers"]]
    if keepers := listed(sorted({peer["node"] for peer in peers if peer["keeps_commits"]})):
        sentence = (
            f"The cluster has FORGOTTEN committed changes, and {keepers} stopped to keep them. `raftstore recover` "
            'brings them back. See "Machines were restored from images" in the manual'
        )
        yield Problem(Cause.HISTORIES_DIFFER, sentence)


def _divergence(views: Views) -> Iterator[Problem]:
    """Find two nodes whose audit chains differ at the same log index.

    Each sticky node has its own log, so their chains are not compared.
    """
    seen: dict[int, tuple[str, str]] = {}
    for name, status in answers(views).items():
        index = status["chain_index"]
        head = status["chain_head"]
        if is_sticky(status):
            continue
        first, first_head = seen.setdefault(index, (name, head))
        if head != first_head:
            remedy = 'See STATE_DIVERGENCE under "Reasons and events" in the manual'
            sentence = f"{first} and {name} DIFFER at log index {index}. {remedy}"
            yield Problem(Cause.HISTORIES_DIFFER, sentence)


def _without_majority(views: Views, config: ClusterConfig | None) -> Problem:
    if all(isinstance(view, Unresolved) for view in views.values()):
        return Problem(Cause.NO_NODE_ANSWERS, f"No node's name resolves. {CHECK_DNS}")
    answered = answers(views)
    if not answered and any(isinstance(view, TooOld) for view in views.values()):
        return Problem(Cause.NO_NODE_ANSWERS, f"No node of a supported release answers. {USE_OWN_RELEASE}")
    if not answered:
        return Problem(
            Cause.NO_NODE_ANSWERS, "No node answers. Start them, unless they are only cut off" + _about_timeouts(views)
        )
    if all(status["role"] == "new" for status in answered.values()):
        sentence = (
            "The nodes belong to no cluster yet. If they had one, do not bootstrap, but mount their data volumes or "
            "restore a backup. For a new cluster that does not bootstrap itself, run this once all of them are running"
        )
        return Problem(Cause.NOT_BOOTSTRAPPED, sentence, "raftstore bootstrap")
    has_gateways = bool(config and config.wireguard) or any("clients" in status for status in answered.values())
    effect = "the VPN is down and the cluster" if has_gateways else "the cluster"
    cause = "No node has a majority, so"
    if unseen := unseen_majority(views):
        cause = f"No node that answers has a majority. Unless {listed(unseen)} are only cut off from here,"
    sentence = f"{cause} {effect} refuses all changes. {_way_to_majority(views)}"
    fallback = _about_fallback(views) if config and config.wireguard else ""
    return Problem(Cause.NO_MAJORITY, sentence + _about_timeouts(views) + fallback)


def unseen_majority(views: Views) -> list[str]:
    """Return the members of which nothing is known here, if they are enough to serve without the others."""
    members = member_ids(views)
    present = {*answers(views), *_linked(views)}
    missing = [name for name in members if name not in present]
    return missing if len(missing) > len(members) // 2 else []


def _about_fallback(views: Views) -> str:
    """Point to the recipes for a VPN that has lost most of its machines, or return an empty string."""
    if not (missing := unseen_majority(views)):
        return ""
    machines = "both" if len(missing) == 2 else "all missing machines"
    return (
        '. If you cannot, see "Two machines are down" under "Disaster recovery" in the manual. It applies only once '
        f"{machines} are known to be powered off, because a machine cannot tell that from being cut off itself"
    )


def _linked(views: Views) -> set[str]:
    """The nodes to which a node that answers is connected."""
    peers = (peer for status in answers(views).values() for peer in status["peers"])
    return {peer["node"] for peer in peers if peer["connected"]}


def _about_timeouts(views: Views) -> str:
    """Return a caveat for a verdict that rests on nodes that may merely be slow, or an empty string.

    A node that the others have lost too is not merely slow.
    """
    suspects = _linked(views) if answers(views) else views
    slow = listed(name for name, view in views.items() if isinstance(view, TimedOut) and name in suspects)
    return slow and f". {slow} did not answer in time, so {RULE_OUT_SLOWNESS}"


def _way_to_majority(views: Views) -> str:
    """Say how many more nodes are needed, and which. Learners and nodes that have lost their disks do not help."""
    statuses = answers(views)
    best = best_of(views)
    assert best is not None
    voters = best["voters"] or member_ids(views)
    linked = _linked(views)
    absent = [
        name for name in dict.fromkeys((*member_ids(views), *voters)) if name not in statuses and name not in linked
    ]
    absent += [name for name, status in statuses.items() if status["stopped"]]
    able = [name for name in voters if name in absent]
    emptied = [name for name, status in statuses.items() if status["role"] in ("new", "learner")]
    ends = log_ends(statuses)
    unseated = statuses[max(ends, key=ends.__getitem__)]["unseated"]  # An older log may name previous seats.
    lacking = len(voters) // 2 + 1 - len(set(voters) - {*absent, *emptied, *unseated})
    if lacking > len(able) and unseated:
        return _about_unseated(unseated, statuses)
    if lacking > len(able):
        return 'Too few nodes still have their data. See "The majority is lost" in the manual'
    if lacking == 1:
        return f"One more node is enough: start or reconnect {listed(able, 'or')}"
    if lacking > 1:
        return f"{lacking} more nodes are enough: start or reconnect {lacking} of {', '.join(able)}"
    if not_back := not_rejoined(views):  # A restored cluster waits for all of its nodes.
        return f"Start {listed(not_back)}, each with an empty data directory"
    return f"Start or reconnect {listed(absent)}" if absent else "Check the network between the nodes"


def _about_unseated(unseated: list[str], statuses: Mapping[str, Status]) -> str:
    paths = {name: status["data_dir"] for name, status in statuses.items()}
    directories = ", ".join(f"{paths.get(name, 'that')} of {name}" for name in unseated)
    return (
        f"The cluster does not recognize these data directories, so they have no seat: {directories}. Look for a "
        'volume that is not mounted, or for data hidden below a mount. See "The majority is lost" in the manual'
    )


def not_rejoined(views: Views) -> list[str]:
    """The members that do not answer, and have not joined the cluster since it was restored."""
    best = best_of(views)
    return [] if best is None else [name for name in best["not_rejoined"] if name not in answers(views)]


def about_absent_since_restore(name: str) -> str:
    return f"{name} has been away since the cluster was restored. Start it with an empty data directory"


def about_unserved(name: str, status: Status) -> str:
    """Report sessions that are bound to this node while nothing acts for them, or return an empty string."""
    count = status["sessions_unserved"]
    if not count:
        return ""
    what = f"{name} is not serving {counted(count, 'session')} still bound to it"
    if "clients" in status:  # A gateway rebinds them by itself.
        return what
    return f"{what}. Its program or the clients have to attach again, as after an outage"


def _outages(views: Views) -> Iterator[Problem]:
    """Find problems that may cut off all clients even though there is a majority.

    A gateway in an unknown state may still be serving, and a drained one is out of service on purpose.
    Unanswered clients come last, because the other problems would explain them.
    """
    answered = answers(views)
    for name, status in answered.items():
        if "address" in status and status["address"]["state"] == "failed":
            why = f"{name} holds the virtual IP, and cannot announce it: {status['address']['problem']}"
            yield Problem(Cause.VIRTUAL_IP_UNANNOUNCED, f"The VPN may be down. {why}".rstrip("."))
    gateways = takeovers(views)
    on_duty = [row.node for row in rows(views) if row.state != DRAINING and "fitness" in answered.get(row.node, {})]
    on_duty.sort(key=lambda name: "address" not in answered[name])  # Clients experience the holder's fault.
    if on_duty and all(takeover.is_unfit for takeover in gateways.values()):
        reasons = {name: in_words(full_reason(gateways[name], answered[name])) for name in on_duty}
        reason = reasons[on_duty[0]]
        why = f"At {listed(name for name in on_duty if reasons[name] == reason)}, {reason}".rstrip(".")
        are_starting = all(is_part_of_start(reasons.get(name, "")) for name in gateways)
        sentence = STILL_STARTING if are_starting else f"The VPN may be down, because no gateway is healthy. {why}"
        yield Problem(Cause.NO_GATEWAY_FIT, sentence)
    else:
        yield from _failing_holders(answered, gateways)
    yield from (Problem(Cause.CONNTRACK_FULL, sentence) for sentence in about_full_owners(views))
    if unanswered := about_unanswered_clients(views):
        yield Problem(Cause.CLIENTS_UNANSWERED, unanswered)


def is_part_of_start(reason: str) -> bool:
    """Whether every gateway gives this reason for not serving while it starts."""
    return reason.startswith(JUST_STARTED) or reason == NOT_REPORTED_YET


def _failing_holders(statuses: Mapping[str, Status], gateways: Mapping[str, Takeover]) -> Iterator[Problem]:
    """Yield a problem for each holder that fails its probes.

    A holder stays until another gateway is known to be healthier. The operator may try one without that proof.

    A failed step that has not lowered the holder's rank may be the prober's fault.
    """
    candidates = [name for name, takeover in gateways.items() if not takeover.is_unfit]
    candidates.sort(key=lambda name: gateways[name].answer is not Readiness.YES)
    for name, status in statuses.items():
        failed = [step for step in STEPS_BEHIND_TUNNEL if status.get("probed", {}).get(step) == "fails"]
        if "address" in status and failed and status.get("fitness") in ("doubtful", "unable") and candidates:
            why = f"{name} holds the virtual IP, and fails the probe at {STEP_NAMES.get(failed[0], failed[0])}"
            sentence = f"The VPN may be down. {why}. Fix what it reports"
            if targets := [other for other in candidates if not may_drop_packets(statuses.get(other))]:
                move = f"raftstore wireguard move --to {targets[0]}"
                yield Problem(Cause.HOLDER_FAILS_PROBE, f"{sentence}, or move the clients", move)
            else:
                yield Problem(Cause.HOLDER_FAILS_PROBE, sentence)


def may_drop_packets(status: Status | None) -> bool:
    """Whether a probe step behind this gateway's tunnel fails, whoever is at fault. Moving there may not help."""
    probed = {} if status is None else status.get("probed", {})
    return any(probed.get(step) in ("fails", "disputed") for step in STEPS_BEHIND_TUNNEL)


def at_removed_nodes(views: Views) -> list[Problem]:
    """A problem for each node that has left the cluster map and still owns sessions."""
    best = best_of(views)
    if best is None or not best["quorum"] or not best["members"] or is_sticky(best):
        return []
    removed = [lease for lease in best["nodes"] if lease["node"] not in best["members"]]
    return [_needs_failover(lease, "was removed", best) for lease in removed if lease["sessions"]]


def _node_problems(views: Views, config: ClusterConfig | None) -> Iterator[Problem]:
    """The problems of each member that does not serve. Lost members come first, then those with most sessions."""
    best = best_of(views)
    assert best is not None
    affected = [row for row in rows(views) if row.state not in (SERVES, NO_MEMBER, DRAINING)]
    stranded = {row.node: lease for row in affected if (lease := _stranded_lease(row, best))}

    def urgency(row: Row) -> tuple[bool, int]:
        return row.state == GONE or row.node in stranded, row.sessions or 0

    as_service = config is not None and runs_as_services(config)
    for row in sorted(affected, key=urgency, reverse=True):
        if row.node in stranded:
            yield _needs_failover(stranded[row.node], "is cut off from the majority", best)
        if not row.sessions and _may_be_shut_out(row, answers(views)):
            sentence = f"{row.node} is away, and a certificate with its name is revoked. If it has no newer one, run"
            yield Problem(Cause.NODE_AWAY, sentence, shell_command("raftstore cert renew", row.node))
        elif not row.sessions and row.node in not_rejoined(views):
            yield Problem(Cause.NODE_AWAY, about_absent_since_restore(row.node))
        elif too_old := _about_old_release(row.node, views):
            yield Problem(Cause.NODE_NOT_READY, too_old)
        elif row.state in (NOT_STARTED, NO_ANSWER):
            yield _needs_start(row, as_service=as_service)
        else:
            yield _about_node(row, views, as_service=as_service)


def _stranded_lease(row: Row, best: Status) -> LeaseStatus | None:
    """Return the expired lease of a node that answers from the minority of a partition, and still owns sessions.

    `best` has a majority. A node that is connected to it is about to renew its lease, so a failover would be refused.
    """
    lease = lease_of(best, row.node)
    if row.state != NO_QUORUM or lease is None or lease["live"] or not lease["sessions"]:
        return None
    is_cut_off = any(peer["node"] == row.node and not peer["connected"] for peer in best["peers"])
    return lease if is_cut_off else None


def about_stranded_nodes(views: Views) -> Iterator[str]:
    """Yield why a node is cut off, if more is known than that it has no leader. The verdict names only the failover."""
    best = best_of(views)
    if best is None or not best["quorum"]:
        return
    for row in rows(views):
        if _stranded_lease(row, best):
            why = _about_old_release(row.node, views) or why_not_serving(row.node, views[row.node])
            if why and f"{row.node} has no leader" not in why:
                yield why.rstrip(".")


def missing_standby(views: Views) -> Iterator[Problem]:
    """Yield a problem if a drain leaves no node that could take over."""
    if drained := drained_standbys(views):
        yield Problem(Cause.NO_STANDBY, f"No standby is left, because {are_drained(drained)}", _undrain(drained[0]))


def _undrain(node_id: str) -> str:
    return f"raftstore undrain --node {node_id}"


def _about_old_release(name: str, views: Views) -> str:
    """Report that a node cannot join because it lacks the cluster's protocol level, or return ""."""
    view = views[name]
    best = best_of(views)
    if isinstance(view, Unanswered) or best is None or is_sticky(view):
        return ""
    supported = view["level_max"]
    level = best["level"]
    if not 0 < supported < level:
        return ""
    if view["level_hold"]:
        return (
            f"{name} is held at protocol level {supported}, but the cluster uses level {level}. "
            f"Restart {name} without {HOLD_VARIABLE}"
        )
    return (
        f"{name} runs a release that supports protocol level {supported} at most, but the cluster uses level {level}. "
        f"Upgrade {name}"
    )


def _may_be_shut_out(row: Row, statuses: Mapping[str, Status]) -> bool:
    """Whether a revocation may be why the others cannot reach this node. The name stays listed after a renewal."""
    return row.state in (GONE, NO_ANSWER) and any(row.node in status["revoked"] for status in statuses.values())


def _needs_start(row: Row, *, as_service: bool) -> Problem:
    """Say how to start a node that has never run, or about which no other node knows anything."""
    start = _start_command(row.node, as_service=as_service)
    if row.state == NO_ANSWER:
        sentence = f"{row.node} does not answer. If it is not running, run this on its machine"
        return Problem(Cause.NODE_AWAY, sentence, start)
    sentence = f"{row.node} was added and never started"
    if as_service:
        advice = "Copy its bundle to its machine, and run this there as root"
        return Problem(Cause.NODE_AWAY, f"{sentence}. {advice}", f"raftstore install {row.node}.bundle")
    return Problem(Cause.NODE_AWAY, f"{sentence}. Run this on its machine", start)


def _start_command(node_id: str, *, as_service: bool) -> str:
    return service_start(node_id) if as_service else f"raftstore run --node {node_id}"


def _about_node(row: Row, views: Views, *, as_service: bool) -> Problem:
    """Explain why this node does not serve, in a cluster that has a majority."""
    view = views[row.node]
    best = best_of(views)
    assert best is not None
    lease = lease_of(best, row.node)
    if row.state != GONE:
        why = why_not_serving(row.node, view) or f"{row.node} cannot serve now"
        is_unfit = not isinstance(view, Unanswered) and view.get("trouble") is not None
        return Problem(Cause.GATEWAY_UNFIT if is_unfit else Cause.NODE_NOT_READY, why.rstrip("."))
    if lease is None or not lease["sessions"]:
        advice = "If it is not running, run this on its machine"
        sentences = (about_working_vpn(views), f"{row.node} is unreachable", advice)
        start = _start_command(row.node, as_service=as_service)
        return Problem(Cause.NODE_AWAY, ". ".join(filter(None, sentences)), start)
    return _needs_failover(lease, "is unreachable", best)


def about_working_vpn(views: Views) -> str:
    """Return a sentence if the holder of the virtual IP shows no sign of a fault, or an empty string.

    Only answers to clients show that the VPN is up, because there may be no other gateway to probe the holder.
    """
    gateways = takeovers(views)
    for name, status in answers(views).items():
        if "address" not in status or status["address"]["state"] != "announced" or name not in gateways:
            continue
        if gateways[name].is_unfit or status.get("warnings") or may_drop_packets(status):
            continue
        is_alone = all(takeover.answer is Readiness.NO for other, takeover in gateways.items() if other != name)
        caveat = ", with no standby" if is_alone else ""
        traffic = status.get("traffic")
        if traffic and traffic["is_answering"]:
            return f"The VPN is up on {name}{caveat}"
        if traffic and not traffic["unanswered_clients"]:
            return f"{name} is ready for clients{caveat}"
    return ""


def _needs_failover(lease: LeaseStatus, fate: str, best: Status) -> Problem:
    node_id = lease["node"]
    sentence = f"{node_id} {fate}; {sessions_wait(lease['sessions'])}"
    if drained := drained_survivors(best):
        sentence += f". No node can take over, because {are_drained(drained)}"
        return Problem(Cause.SESSIONS_WAIT, sentence, _undrain(drained[0]))
    if not any(other["live"] for other in best["nodes"] if other["node"] != node_id):  # Witnesses may be the majority.
        return Problem(Cause.SESSIONS_WAIT, f"{sentence}. No node can take over, because no other node has a lease")
    if lease["is_ungated"]:
        sentence += ". It has no gate, so stop its VPN first, and then run"
    return Problem(Cause.SESSIONS_WAIT, sentence, f"raftstore failover --from {node_id}")
