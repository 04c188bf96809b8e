"""Verifies the audit trails of several nodes, compares them, and collects their signed chain heads.

Nothing that a node says about its own trail is believed. The hash chain is computed here, from the bytes of its files.
That is work for the CPU, so these are plain functions. In an event loop, call them with `asyncio.to_thread`.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raftstore.errors import ConfigError
from raftstore.manage.audit.trails import Trails, open_trails
from raftstore.manage.cluster import Cluster
from raftstore.store.audit.agreement import TrailAgreement, agreement_of
from raftstore.store.audit.lines import first_of
from raftstore.store.audit.read import Trail
from raftstore.store.audit.verify import VerifyReport, unfilled, verify_files, verify_trail


class AuditCheck(NamedTuple):
    """What the audit trails of several nodes are like, and how they compare."""

    trails: list[VerifyReport]
    """For each trail its `node`, its `first` and `last` event, its chain `head`, its `gaps` and its `problems`."""
    agree: list[list[str]]
    """Groups of nodes whose trails are whole, and tell the same about all events that they share."""
    differences: list[str]
    """A sentence for each contradiction, with the nodes and the first event."""
    not_compared: list[str]
    """A sentence for each node that could not be asked or compared."""
    are_separate: bool
    """Whether the nodes are sticky. Each then has a trail of its own, and they are not compared."""
    through_api: bool
    """Whether the files came from the nodes, and not from this machine."""

    @property
    def has_failed(self) -> bool:
        """Whether anything is damaged, missing or different."""
        return bool(self.differences) or any(report.problems for report in self.trails)

    @property
    def is_partial(self) -> bool:
        """Whether all nodes were to be asked, and some could not be asked or compared."""
        return self.through_api and bool(self.not_compared)


class AuditHeads(NamedTuple):
    """The newest chain heads of the nodes."""

    signed: list[str]
    """A line for each node whose files bear out its head. `verify_audit` reads a file of such lines."""
    check: AuditCheck
    """How the nodes compare around these heads. Files on this machine are only signed, and not compared."""


def verify_audit(
    cluster: Cluster,
    files: Sequence[Path] = (),
    *,
    through_api: bool | None = None,
    against: Path | None = None,
    ca: Path | None = None,
) -> AuditCheck:
    """Check that the audit trails are complete and unchanged, and that the nodes tell the same.

    This reads `files` and directories if there are any, or else the files of the nodes on this machine. If there are
    none, it asks all nodes. `through_api` forces one of the last two. `against` is a file with signed chain heads, and
    `ca` is a former authority of them, beside the present one.
    """
    heads = []
    if against is not None:
        from raftstore.store.audit.heads import read_heads  # The import is slow, and few need it.

        heads = read_heads(against, *_authority_files(cluster, ca))
    with open_trails(cluster, files, through_api) as trails:
        check = _compare(cluster, trails, [report for _, report in trails.each(verify_trail)])
        for report in check.trails:
            missing = unfilled(report, [] if check.are_separate else check.trails)
            if trails.through_api and trails.absent and not check.are_separate:  # The absent node may have them.
                check.not_compared.extend(f"{report.node}: {sentence}" for sentence in missing)
            else:
                report.problems.extend(missing)
        if heads:
            from raftstore.store.audit.heads import contradictions

            check.differences.extend(contradictions(heads, check.trails, check.are_separate))
    return check


def collect_audit_heads(cluster: Cluster, *, through_api: bool | None = None) -> AuditHeads:
    """Return the newest chain head of each node, signed with the key of that node.

    `through_api` means the same as for `verify_audit`. A node that is asked signs by itself. Its signature is checked,
    its head is computed again, and the others must have the same head there, as far as they have come.
    """
    from raftstore.store.audit.heads import VerifiedHead, contradictions, sign_head, signed_head  # The import is slow.
    from raftstore.store.transport.pem import certificates_in

    with open_trails(cluster, (), through_api, with_heads=True) as trails:
        if not trails.through_api:
            reports = [verify_files(trail.paths[-1:]) for trail in trails.found]
            lines = [sign_head(report, cluster.config.node(report.node)) for report in reports]
            return AuditHeads(lines, AuditCheck([], [], [], [], is_sticky(cluster) or False, through_api=False))

        authorities = certificates_in(cluster.config.ca_path)
        heads: dict[str, VerifiedHead] = {}
        for name, line in trails.heads.items():
            head = signed_head(line, authorities) if line.isprintable() else None
            if head and (head["cluster"], head["node"]) == (cluster.config.cluster, name):
                heads[name] = head

        def verify_at_heads(trail: Trail) -> VerifyReport:
            numbers = [head["number"] for name, head in heads.items() if name == trail.node or not is_sticky(cluster)]
            paths = {trail.paths[-1], *(path for number in numbers for path in trail.between(number, number).paths)}
            return verify_trail(trail._replace(paths=sorted(paths, key=first_of)))

        reports = [report for _, report in trails.each(verify_at_heads)]
        for report in reports:
            if report.node not in heads:
                report.problems.append(
                    f"its head is not signed with a certificate for it from {cluster.config.ca_path}"
                )
            elif contradictions([heads[report.node]], [report], are_separate=True):
                report.problems.append("its files do not have the head that it has signed")
        lines = [trails.heads[report.node] for report in reports if not report.problems]
        return AuditHeads(lines, _compare(cluster, trails, reports))


def is_sticky(cluster: Cluster) -> bool | None:
    """Whether each node keeps a log of its own. None without a cluster.conf, which copied files do not need."""
    with suppress(ConfigError):
        return cluster.config.is_sticky
    return None


def _authority_files(cluster: Cluster, given: Path | None) -> list[Path]:
    """The given file and that of cluster.conf. An auditor who names one needs neither cluster.conf nor its CA."""
    if given is None:
        return [cluster.config.ca_path]
    with suppress(ConfigError, OSError):
        if cluster.config.ca_path.exists():
            return [given, cluster.config.ca_path]
    return [given]


def _compare(cluster: Cluster, trails: Trails, reports: list[VerifyReport]) -> AuditCheck:
    are_separate = bool(is_sticky(cluster))
    read = [report for report in reports if not report.unread]
    groups, differences, apart = TrailAgreement([], [], []) if are_separate else agreement_of(read)
    not_compared = [text for name, text in trails.absent.items() if name not in trails.unreadable]
    damaged = [VerifyReport([], name, problems=[trails.absent[name]]) for name in sorted(trails.unreadable)]
    (not_compared if trails.through_api else differences).extend(apart)  # Whoever brings files expects a comparison.
    return AuditCheck(reports + damaged, groups, differences, not_compared, are_separate, trails.through_api)
