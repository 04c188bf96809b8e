"""Which changes of the cluster map a leader may make. `cluster_map.py` explains why seats change one at a time."""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from raftstore.members.cluster_map import (
    HOLD_VARIABLE,
    LATER_SETTINGS,
    REVOKED,
    ClusterMap,
    Member,
    plain_settings,
    why_level_too_low,
)
from raftstore.members.encoding import is_readable
from raftstore.members.public_addresses import (
    address_changes_in_words,
    pack_public_addresses,
    pieces_in,
)
from raftstore.members.revoked_names import changes_in_words


class LeaderView(NamedTuple):
    """What a leader knows when it is asked for a new map."""

    node_id: str  # of the leader
    is_ready: bool  # whether an entry of its own term is committed
    is_settled: bool  # whether its newest map is committed
    caught_up: Collection[tuple[str, int]]  # (node, store id) of all directories that are connected and up to date
    levels: Mapping[str, tuple[int, int]]  # the range of levels that each connected node currently supports


def next_seat_change(now: ClusterMap, caught_up: Collection[tuple[str, int]]) -> ClusterMap | None:
    """Return the next map if the leader should revoke or assign a seat now, or None.

    The leader makes these changes unprompted. Together they replace a lost disk. See `LeaderView` for `caught_up`.
    """
    directories = dict(caught_up)
    for member in now.members:
        directory = directories.get(member.node_id, 0)
        if not member.votes or directory in (0, member.store_id):
            continue
        if member.store_id:
            # The member is running on a different directory from the one that the map names. The old directory may
            # still come back, for example if a volume was mounted late, and it has forgotten nothing. It therefore
            # keeps its seat until the new one has caught up.
            return now.with_member(member._replace(store_id=0))
        others = len(now.seats.items() & directories.items())
        if 2 * others > len(now.seats) + 1 or len(now.seats) == 1:
            # The other seats form a majority without the new one, so the cluster survives if it dies right away.
            return now.with_member(member._replace(store_id=directory))
    return None


def why_not_level(level: int, node_ids: Collection[str], levels: Mapping[str, tuple[int, int]]) -> str | None:
    """Return why these members cannot use a higher protocol level, or None. See `LeaderView` for `levels`.

    A node may have been rolled back, so only what it has announced on its current connection counts.
    """
    for node_id in node_ids:
        if node_id not in levels:
            return f"{node_id} is not connected, so its release is unknown; start, reconnect or remove it"
        lowest, highest = levels[node_id]
        if not lowest <= level <= highest:
            return f"{node_id} does not speak level {level}; upgrade that node, and start it without {HOLD_VARIABLE}"
    return None


def why_not_change(now: ClusterMap, wanted: ClusterMap, leader: LeaderView) -> str | None:
    """Return why the leader must not replace the map `now` with `wanted`, or None if it may.

    The caller has checked that the settings are consistent.
    """
    if not leader.is_ready or not leader.is_settled:
        # Without a committed entry of its own term, a leader could introduce a change that conflicts with an earlier
        # leader's. And with two changes in flight, two sets of seats could differ by two.
        return "the previous change is not committed yet; try again in a moment"
    if not is_readable(wanted):
        return (
            "this is not a valid cluster map, so no node could read it; check the roles, the addresses and the numbers"
        )
    if wanted.version != now.version + 1:
        return (
            f"the change is based on version {wanted.version - 1} of the cluster map, but the current version is "
            f"{now.version}, because someone else changed it first; check the current map and try again"
        )
    if wanted.cluster_id != now.cluster_id:
        return "a change cannot alter the cluster id"
    missing = dict(now.settings).keys() - dict(wanted.settings) - pieces_in(now.settings).keys()
    if missing:
        # Each node would fall back to its own cluster.conf, and the files can differ.
        return f"a change cannot remove settings, but {', '.join(sorted(missing))} would be removed"
    if wanted.level < now.level:
        return f"the level cannot be lowered, because the log may hold entries that need level {now.level}"
    for name, _ in wanted.settings:
        if name in LATER_SETTINGS and (too_low := why_level_too_low(wanted, LATER_SETTINGS[name].level, name)):
            return too_low.detail
    if wanted.level > now.level and (refusal := why_not_level(wanted.level, wanted.node_ids, leader.levels)):
        return refusal
    before = now.seats
    after = wanted.seats
    if len(set(before.items()) ^ set(after.items())) > 1:
        return "at most one member can get or lose its vote at a time"
    for node_id, _ in after.items() - before.items() - set(leader.caught_up):
        return f"{node_id} is not up to date with this data directory; it gets its vote automatically once it is"
    if after.get(leader.node_id) != before.get(leader.node_id):
        return f"{leader.node_id} is the leader; transfer leadership first"
    for member in wanted.members:
        previous = now.member(member.node_id)
        if previous is not None and previous.votes and not member.votes:
            return f"{member.node_id} cannot lose its vote while it is a member; remove it and add it again"
    if not any(member.votes and member.owns for member in wanted.members):
        return "only witnesses would have a vote, and a witness cannot end expired sessions when it is the leader"
    if len(after.items() & set(leader.caught_up)) <= len(after) // 2:
        return (
            "the cluster would lose its majority, because too many voting members are not connected or not "
            "up to date; bring them back first"
        )
    return None


def keeping_unspecified(wanted: ClusterMap, previous: ClusterMap) -> ClusterMap:
    """Return `wanted` with the revocations and public addresses of `previous`, unless it specifies its own.

    A caller of the HTTP API may leave out both. A member that it removes loses its public address.
    """
    kept = {name: value for name, value in previous.settings if name == REVOKED and name not in dict(wanted.settings)}
    if pieces_in(previous.settings) and not pieces_in(wanted.settings):
        removed = set(previous.node_ids) - set(wanted.node_ids)
        addresses = {
            node_id: address for node_id, address in previous.public_addresses.items() if node_id not in removed
        }
        kept |= pack_public_addresses(addresses)
    return wanted.with_settings(kept)._replace(version=wanted.version) if kept else wanted


def difference(before: ClusterMap | None, after: ClusterMap) -> str:
    """Describe a change of the cluster map, for the audit trail and the log."""
    if before is None:
        return f"cluster {after.cluster_id} begins with {', '.join(after.node_ids)}"
    changes = [f"{gone} is removed" for gone in before.node_ids if after.member(gone) is None]
    for member in after.members:
        previous = before.member(member.node_id)
        if previous is None:
            changes.append(f"{member.node_id} is added as {member.role} at {member.address}")
            continue
        for name, old, new in zip(Member._fields, previous, member, strict=True):
            if old != new and name == "store_id":
                changes.append(f"{member.node_id} {'gets' if new else 'loses'} its seat")
            elif old != new:
                changes.append(f"{name} of {member.node_id} is {new}")
    settings = dict(before.settings)
    changes += [f"{name}={value}" for name, value in plain_settings(after).items() if settings.get(name) != value]
    changes += changes_in_words(before.revoked, after.revoked)
    changes += address_changes_in_words(before.public_addresses, after.public_addresses)
    if before.level != after.level:
        changes.append(f"level={after.level}")
    return f"map {after.version}: {', '.join(changes) or 'nothing changed'}"
