"""Verifies the audit trails of several nodes, compares them, and collects their signed chain heads.

Nothing that a node claims about its own trail is trusted: the hash chain is recomputed here from the bytes of its
files. That is CPU-bound, so these are plain functions. From an event loop, call them with `asyncio.to_thread`.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raftstore.audit.agreement import TrailAgreement, agreement_of
from raftstore.audit.archived import overlaps
from raftstore.audit.lines import first_of
from raftstore.audit.read import Trail
from raftstore.audit.verify import PROBLEMS_MAX, VerifyReport, unfilled, verify_files, verify_trail
from raftstore.errors import ConfigError
from raftstore.manage.audit.trails import Trails, open_trails
from raftstore.manage.cluster import Cluster
from raftstore.system.shell import shell_command


class AuditCheck(NamedTuple):
    """The state of several nodes' audit trails, and how they compare."""

    trails: list[VerifyReport]
    """For each trail its `node`, its `first` and `last` event, its chain `head`, its `gaps` and its `problems`."""
    agree: list[list[str]]
    """Groups of nodes whose trails are intact and agree on all events that they share."""
    differences: list[str]
    """A sentence for each contradiction, with the nodes and the first event."""
    not_compared: list[str]
    """A sentence for each node that could not be asked or compared."""
    are_separate: bool
    """Whether the nodes are sticky. Each then has its own trail, and they are not compared."""
    through_api: bool
    """Whether the files came from the nodes rather than from this machine."""

    @property
    def has_failed(self) -> bool:
        """Whether anything is damaged, missing or different."""
        return bool(self.differences) or any(report.problems for report in self.trails)

    @property
    def is_partial(self) -> bool:
        """Whether the nodes were asked, but some could not be reached or compared."""
        return self.through_api and bool(self.not_compared)


class AuditHeads(NamedTuple):
    """The nodes' latest chain heads."""

    signed: list[str]
    """One line for each node whose files match its head. `verify_audit` reads a file of such lines."""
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
    """Check that the audit trails are complete and unmodified, and that the nodes agree.

    This reads `files`, which may include directories, or else the nodes' files on this machine. If there are none, it
    asks all nodes. `through_api` forces one of the last two sources. `against` is a file of signed chain heads, and
    `ca` is a previous CA to accept for them in addition to the current one.

    Unless `files` are named, it is a problem if a node's archive lacks files that were moved there.
    """
    heads = []
    if against is not None:
        from raftstore.audit.heads import read_heads  # a slow import that is rarely needed

        heads = read_heads(against, *_authority_files(cluster, ca))
    with open_trails(cluster, files, through_api) as trails:
        verified = trails.each(verify_trail)
        check = _compare(cluster, trails, [report for _, report in verified])
        for trail, report in verified:  # after the comparison, which takes only trails without problems
            report.problems.extend(_about_lost_archives(trail, report))
        for report in check.trails:
            missing = unfilled(report, [] if check.are_separate else check.trails)
            if trails.through_api and trails.absent and not check.are_separate:  # The absent node may have them.
                check.not_compared.extend(f"{report.node}: {sentence}" for sentence in missing)
            else:
                report.problems.extend(missing)
        if heads:
            from raftstore.audit.heads import contradictions

            check.differences.extend(contradictions(heads, check.trails, check.are_separate))
    return check


def _about_lost_archives(trail: Trail, report: VerifyReport) -> list[str]:
    """Return a sentence for each span that was archived and has no files, even if another node has its events."""
    return [
        f"events {first} to {last} were archived, but are not in its archive. Mount that disk, or set audit.archive to "
        "their place. If the disk was not mounted when they were moved, they are hidden under its mount point. If you "
        "have deleted them or keep them offline, run this on the node's machine: "
        + shell_command("raftstore audit forget --node", report.node, options=f"--from {first} --to {last}")
        for first, last in overlaps(trail.archived, report.absent)[:PROBLEMS_MAX]
    ]


def collect_audit_heads(cluster: Cluster, *, through_api: bool | None = None) -> AuditHeads:
    """Return each node's latest chain head, signed with that node's key.

    `through_api` is as for `verify_audit`. A node that is asked signs its own head. The signature is verified, the head
    is recomputed, and every other node that has reached that event must have the same head there.
    """
    from raftstore.audit.heads import VerifiedHead, contradictions, signed_head  # The import is slow.
    from raftstore.transport.pem import certificates_in

    with open_trails(cluster, (), through_api, with_heads=True) as trails:
        if not trails.through_api:
            return _sign_here(cluster, trails.found)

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
                report.problems.append("its files do not match the head that it signed")
        lines = [trails.heads[report.node] for report in reports if not report.problems]
        return AuditHeads(lines, _compare(cluster, trails, reports))


def _sign_here(cluster: Cluster, trails: Sequence[Trail]) -> AuditHeads:
    """Sign the heads of trails on this machine. One that has none is reported, and the others are still signed."""
    from raftstore.audit.heads import NO_HEAD, sign_head

    lines = []
    headless = []
    for trail in trails:
        report = verify_files(trail.paths[-1:])
        if not report.last_index and not report.problems:  # The newest file has no complete batch yet.
            report = verify_files(trail.paths[-2:-1])
        if report.node and report.last_index:
            lines.append(sign_head(report, cluster.config.node(report.node)))
        else:
            headless.append(VerifyReport(trail.paths, str(trail.paths[-1].parent), problems=[NO_HEAD]))
    return AuditHeads(lines, AuditCheck(headless, [], [], [], is_sticky(cluster) or False, through_api=False))


def is_sticky(cluster: Cluster) -> bool | None:
    """Whether each node keeps its own log. None without a cluster.conf, which copied files do not need."""
    with suppress(ConfigError):
        return cluster.config.is_sticky
    return None


def _authority_files(cluster: Cluster, given: Path | None) -> list[Path]:
    """The given CA file and the one in cluster.conf. An auditor who names a CA needs no cluster.conf."""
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
    (not_compared if trails.through_api else differences).extend(apart)  # Whoever supplies files expects a comparison.
    return AuditCheck(reports + damaged, groups, differences, not_compared, are_separate, trails.through_api)
