"""Revokes certificates: in the local file `revoked`, and on all nodes through the cluster map.

The file comes first, because it does not depend on any node. It keeps its lines even if the cluster does not accept
them, and `raftstore status` then fails until the nodes have them (`unenforced.py`).
"""

import asyncio
import math
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple

from raftstore.client import Forbidden
from raftstore.config import NodeConfig
from raftstore.config.typed_values import refuse_empty
from raftstore.errors import ChangeUnknown, RaftstoreError, Unavailable
from raftstore.manage.certificates.known_names import about_unknown
from raftstore.manage.cluster import LOST_TO_MAJORITY, Cluster, ask_each
from raftstore.manage.cluster_map import change_map
from raftstore.manage.errors import ProcedureError, RefusedError
from raftstore.manage.progress import Progress, silent
from raftstore.members import ClusterMap
from raftstore.members.revoked_names import REVOKED_AHEAD_MAX_S, REVOKED_NAMES_MAX, beyond
from raftstore.status import Status
from raftstore.system.polling import Polling
from raftstore.transport import certs
from raftstore.transport.revocations import read_revocations
from raftstore.transport.tls import own_certificates, uris_in
from raftstore.types import Reason

# How long a revocation is retried while there is no leader or the map changes. After that, the command fails.
REVOKE_RETRY_MAX_S = 5.0
# How long reachable nodes have to apply a committed revocation. After that, the command fails.
REVOKE_SPREAD_MAX_S = 3.0
_POLL_S = 0.1

Answers = dict[str, ClusterMap | RaftstoreError]  # each node's applied cluster map, or why it is unknown


class Revoked(NamedTuple):
    """The result of a revocation. The local file `revoked` has it in any case."""

    before: dict[str, int]
    """For each name, the Unix time in seconds before which its certificates are refused."""
    confirmed: list[str]
    """The nodes that have confirmed that their cluster map has the whole revocation."""
    unconfirmed: list[str]
    """The other nodes, except those whose own certificate it revokes."""
    problem: str | None
    """None if the cluster enforces it. Otherwise the reason, and you must copy the file to the nodes."""


class NotEnforcedError(ProcedureError):
    """The local file has a revocation, but the key may still work. `revoked` says why, and which nodes refuse it."""

    def __init__(self, revoked: Revoked) -> None:
        super().__init__(f"the cluster has NOT confirmed the revocation: {revoked.problem}.")
        self.revoked = revoked


class UnknownNameError(ProcedureError):
    """A revocation is committed, but no known certificate has one of its names. `revoked` is the result."""

    def __init__(self, revoked: Revoked, unknown: str) -> None:
        super().__init__(
            f"the key that you meant may still work. {unknown} Revoke the right name. If this one is right, its "
            "certificates are revoked, and --issued-elsewhere skips this check."
        )
        self.revoked = revoked


async def revoke_certificates(
    cluster: Cluster,
    names: Iterable[str],
    *,
    progress: Progress = silent,
    file_only: bool = False,
    issued_elsewhere: bool = False,
) -> Revoked:
    """Revoke the current certificates of these people, programs or nodes. Certificates issued later are valid.

    This adds lines to the file `revoked`, and then commits them to the cluster. Raises NotEnforcedError if the
    cluster does not commit them, or if a node that answers does not get them. With `file_only`, no node is asked.

    A name that the CA's directory does not know is revoked too, but then raises UnknownNameError, because it may be
    misspelled. With `file_only` it is only reported to `progress`, and with `issued_elsewhere` it is accepted.
    """
    config = cluster.config
    names = _listed(names)
    for name in names:
        certs.client_uri(config.cluster, name, certs.READ)  # This raises TransportError if the name is invalid.
    in_file = certs.read_revoked(config.ca_path)
    if any(in_file.get(name) == int(_now_s()) for name in names):
        # A certificate issued since then is valid from this very second, and must be revoked too.
        await asyncio.sleep(1)
    now_s = int(_now_s())
    try:
        certs.add_revoked(config.ca_path, names, datetime.fromtimestamp(now_s, UTC))
    except OSError as problem:
        problem.add_note("Nothing was revoked. Run this in the operator's directory, which must be writable")
        raise
    before = dict.fromkeys(names, now_s)
    unknown = None if issued_elsewhere else about_unknown(config, names)
    if file_only:
        if unknown:
            progress(f"{unknown} It is in the file anyway, because it may have been issued elsewhere.")
        return Revoked(before, [], [name for name in config.node_ids if name not in before], "no node was asked")
    try:
        revoked = await _share(cluster, before, progress)
    except NotEnforcedError:
        if unknown:  # The next attempt is `share_revocations`, which checks no names.
            progress(unknown)
        raise
    if unknown:
        raise UnknownNameError(revoked, unknown)
    return revoked


async def share_revocations(cluster: Cluster, names: Iterable[str] = (), *, progress: Progress = silent) -> Revoked:
    """Commit the lines of the file `revoked` to the cluster, keeping their times.

    Certificates issued since then therefore stay valid. Without `names`, this commits every line whose time has passed.
    A line without a time stays in the file only, because no new certificate could override it. Raises ProcedureError if
    the file has an invalid line, or no suitable line for one of `names`. Raises NotEnforcedError as
    `revoke_certificates` does.
    """
    names = _listed(names)
    ca_path = cluster.config.ca_path
    found = read_revocations(ca_path)
    if found.problems:
        raise ProcedureError(f"{found.problems[0]}. Fix that first.")
    now_s = _now_s()
    dated = {name: math.ceil(before) for name, before in found.before.items() if 0 < before <= now_s}
    chosen = names or sorted(dated)
    lacking = [name for name in chosen if name not in dated]
    if lacking or not chosen:
        whom = ", ".join(lacking) or "anyone"
        raise ProcedureError(f"{certs.revoked_path(ca_path)} does not revoke {whom} with a time in the past.")
    if left_out := [name for name in found.before if name not in dated]:
        progress(f"Only the file refuses {', '.join(left_out)}, because the time is missing or in the future.")
    return await _share(cluster, {name: dated[name] for name in chosen}, progress)


async def forget_revocations(cluster: Cluster, names: Iterable[str], *, progress: Progress = silent) -> None:
    """Remove names from the cluster's list. Their old certificates become valid, unless a `revoked` file lists them.

    Do this once those certificates have expired or their CA is retired. With the sticky strategy, it asks each node.
    """
    forgotten = set(_listed(names))

    def edit(now: ClusterMap) -> ClusterMap | None:
        kept = {name: before for name, before in now.revoked.items() if name not in forgotten}
        return None if kept == now.revoked else now.with_revoked(kept)

    for node_id in [node.id for node in cluster.nodes] if cluster.config.is_sticky else [cluster.node_id]:
        async with cluster.at(node_id).connect() as client:
            await change_map(client, edit, progress)


async def revoked_for_issuing(cluster: Cluster, names: Iterable[str]) -> dict[str, int]:
    """Return the earliest start time for new certificates with these names, according to the nodes that answer.

    Certificates are usually backdated, so a revocation made on another machine would apply to them. A lying node can
    only delay the start of a certificate slightly.
    """
    now_s = int(_now_s())
    earliest = dict.fromkeys(names, 0)
    for answer in (await _ask(cluster, cluster.config.nodes)).values():
        for name, known in earliest.items():
            if isinstance(answer, ClusterMap):
                earliest[name] = max(known, min(answer.revoked.get(name, 0), now_s + REVOKED_AHEAD_MAX_S))
            elif isinstance(answer, Forbidden):  # The caller is revoked, so it cannot learn who else is.
                earliest[name] = max(known, now_s)
    return earliest


def _now_s() -> float:
    """Read the time as certificates do, because a new one is valid from the time of its name's revocation."""
    return datetime.now(UTC).timestamp()


def _listed(names: Iterable[str]) -> list[str]:
    """Return the names as a list without duplicates.

    A string is one name. It is not split like a list, because "Alice Smith" must not revoke two other people.
    """
    listed = [names] if isinstance(names, str) else list(dict.fromkeys(names))
    for name in listed:
        refuse_empty(names=name)
    return listed


async def _share(cluster: Cluster, before: dict[str, int], progress: Progress) -> Revoked:
    """Commit the revocations, and find out which nodes have them. Raises NotEnforcedError."""
    cluster = cluster.at(None)  # This concerns all nodes.
    config = cluster.config
    caller = _caller_locked_out(cluster, before)
    wanted = {name: moment for name, moment in before.items() if name != caller}
    answers = await _ask(cluster, cluster.nodes)
    if not wanted:
        problem = None
    elif config.is_sticky:
        problem = await _commit_at_each(cluster, answers, wanted, progress)
    else:
        problem = await _why_not_committed(cluster, answers, wanted, progress)
    if problem is None and caller is not None:
        problem = (
            f"{caller} is the certificate that you are using, and without ca.key you could not issue a new one; let "
            "another operator revoke it, or run this on the machine with ca.key"
        )

    def has_it(node_id: str) -> bool:
        answer = answers.get(node_id)
        if isinstance(
            answer, Forbidden
        ):  # The caller has just locked itself out, in the same entry as the other names.
            return problem is None and node_id in answering and _caller(cluster) in wanted
        return isinstance(answer, ClusterMap) and not beyond(before, answer.revoked)

    answering = [node_id for node_id, answer in answers.items() if isinstance(answer, ClusterMap)]
    members = _members(cluster, answers)
    polling = Polling(REVOKE_SPREAD_MAX_S if problem is None else 0, _POLL_S)
    while behind := [node_id for node_id in answering if not has_it(node_id)]:
        answers |= await _ask(cluster, [config.node(node_id) for node_id in behind])
        if all(has_it(node_id) or node_id in before for node_id in behind) or not await polling.pause():
            break
    confirmed = [node_id for node_id in members if has_it(node_id)]
    unconfirmed = [node_id for node_id in members if node_id not in confirmed and node_id not in before]
    if cut_off := [node_id for node_id in unconfirmed if isinstance(answers.get(node_id), ClusterMap)]:
        problem = problem or f"a majority has it, but it has not reached the running {' and '.join(cut_off)}"
    revoked = Revoked(before, confirmed, unconfirmed, problem)
    if problem is not None:
        raise NotEnforcedError(revoked)
    return revoked


async def _commit_at_each(
    cluster: Cluster, answers: Answers, wanted: Mapping[str, int], progress: Progress
) -> str | None:
    """Commit the revocations on each sticky node, which is a separate cluster. Returns why any of them failed."""
    problems = [
        f"{node_id} is sticky, so it receives nothing from the others, and {problem}"
        for node_id, answer in answers.items()
        if (problem := await _why_not_committed(cluster, {node_id: answer}, wanted, progress))
    ]
    return "; ".join(problems) or None


def _reasons(answers: Answers) -> str:
    """Explain why these nodes did not answer. A shared reason, such as a missing local file, appears once."""
    alike: dict[str, list[str]] = {}
    for node_id, answer in answers.items():
        alike.setdefault(str(getattr(answer, "detail", "") or answer), []).append(node_id)
    return ", ".join(f"{', '.join(node_ids)} ({reason})" for reason, node_ids in alike.items())


async def _why_not_committed(
    cluster: Cluster, answers: Answers, wanted: Mapping[str, int], progress: Progress
) -> str | None:
    """Commit the revocations through one of the nodes that answered. Returns why that failed, or None."""
    known = {node_id: answer for node_id, answer in answers.items() if isinstance(answer, ClusterMap)}
    if not known:
        return f"no node can be reached: {_reasons(answers)}"
    # A revoked node may be disconnected before it learns of the commit.
    order = sorted(known, key=lambda node_id: (node_id in wanted, -known[node_id].version))
    polling = Polling(REVOKE_RETRY_MAX_S, _POLL_S)
    while True:
        for node_id in order:
            try:
                await _commit(cluster.at(node_id), wanted, progress)
            except _FinalRefusalError as refusal:
                return str(refusal)
            except ChangeUnknown:
                return f"{node_id} did not learn in time whether a majority has stored it"
            except RaftstoreError as failure:
                problem = f"{node_id} says: {getattr(failure, 'detail', '') or failure}"
            else:
                return None
        if not await polling.pause():
            return problem


class _FinalRefusalError(RefusedError):
    """The cluster refuses the revocations, and would do so again."""


async def _commit(cluster: Cluster, wanted: Mapping[str, int], progress: Progress) -> None:
    based_on = 0  # the map version that the change is based on

    def edit(now: ClusterMap) -> ClusterMap | None:
        nonlocal based_on
        based_on = now.version
        revoked = {**now.revoked, **beyond(wanted, now.revoked)}
        if len(revoked) > REVOKED_NAMES_MAX:
            raise _FinalRefusalError(
                f"the cluster can hold {REVOKED_NAMES_MAX} revoked names; take those whose certificates have expired "
                "off its list with `raftstore cert forget`"
            )
        return None if revoked == now.revoked else now.with_revoked(revoked)

    async with cluster.connect() as client:
        try:
            await change_map(client, edit, progress)
        except Unavailable as refusal:
            now = await client.cluster_map()
            if refusal.reason is Reason.CHANGE_REFUSED and now is not None and now.version == based_on:
                raise _FinalRefusalError(refusal.detail) from None
            raise


async def _ask(cluster: Cluster, nodes: Collection[NodeConfig]) -> Answers:
    """Ask these nodes concurrently for the cluster map that each has applied."""
    statuses: list[Status] = []

    async def map_of(node: NodeConfig) -> ClusterMap | RaftstoreError:
        try:
            async with cluster.client(node, cluster.probe_timeout_s) as client:
                cluster_map = await client.cluster_map()
                with suppress(RaftstoreError):  # The status only shortens the wait for a lost node.
                    statuses.append(await client.status())
                return cluster_map or RefusedError("it belongs to no cluster yet")
        except RaftstoreError as problem:
            return problem

    answers = await ask_each(cluster, nodes, map_of, statuses)
    return {node.id: answers.get(node.id, RefusedError(LOST_TO_MAJORITY)) for node in nodes}


def _members(cluster: Cluster, answers: Answers) -> list[str]:
    """Return the nodes that should have a revocation. The local cluster.conf may lack one that was added elsewhere."""
    maps = [answer for answer in answers.values() if isinstance(answer, ClusterMap)]
    if cluster.config.is_sticky or not maps:
        return list(cluster.config.node_ids)
    return list(max(maps, key=lambda known: known.version).node_ids)


def _caller(cluster: Cluster) -> str | None:
    """Return the name in this machine's client certificate, or None if it does not need or have one."""
    if all(node.api.kind != "tcp" for node in cluster.nodes):
        return None
    with suppress(RaftstoreError):
        for uri in uris_in(own_certificates(cluster.identity[0])[0]):
            if named := certs.CLIENT_URI.match(uri):
                return named[2]
    return None


def _caller_locked_out(cluster: Cluster, before: Mapping[str, int]) -> str | None:
    """Return the caller's name if this would lock out a caller who cannot issue a new certificate here.

    Whoever revokes therefore either remains an operator or has the CA's key, so the last operator is never lost.
    """
    caller = _caller(cluster)
    if caller is None or caller not in before or cluster.config.ca_path.with_suffix(".key").exists():
        return None
    began = own_certificates(cluster.identity[0])[0].not_valid_before_utc.timestamp()
    return caller if began < before[caller] else None
