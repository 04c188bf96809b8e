"""The cluster map: who belongs to the cluster, who votes, and the settings that all nodes share.

The map is stored in the log, as its own kind of entry. All nodes therefore agree on it, and it can change while the
cluster is serving. Each entry holds the whole map, never a diff. Raft counts votes by the latest map in its log,
committed or not (raftstore/store/raft/journal.py). The ownership machine starts using a map when it applies it.

**The seat.** A *store id* is a random number that identifies one data directory, generated when the directory is
initialized. A member has a seat when its role votes and the map names the store id of its directory. Only seats count
toward a majority, whether for a vote, an acknowledgement or a read. To Raft, a directory is a server, and a server
never forgets. A lost disk is thus a server that is permanently gone, and the same node with an empty disk is a new
server that has no seat yet. It cannot vote twice, because its votes do not count.

If two sets of seats differ by one, any majority of the first overlaps any majority of the second. The map therefore
changes one seat at a time, so two leaders can never both commit. All the rules are in `why_not_change`.

The id of a restored cluster identifies its predecessor (`lineage.py`).

The map also holds the public addresses of the nodes (`public_addresses.py`) and the revoked certificates
(`revoked_names.py`). `raftstore/store/transport/revocations.py` handles the `revoked` file, and
`raftstore/manage/certificates/revocation.py` implements the revocation procedure.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple

from raftstore.errors import Unavailable
from raftstore.members.public_addresses import (
    PIECE,
    PUBLIC_ADDRESSES_LEVEL,
    address_changes_in_words,
    pack_public_addresses,
    pieces_in,
    read_public_addresses,
)
from raftstore.members.revoked_names import NOBODY, changes_in_words, pack_revoked, read_revoked_names
from raftstore.types import Reason

VOTER: Final = "voter"  # has a vote and owns sessions
LEARNER: Final = "learner"  # owns sessions, but has no vote
WITNESS: Final = "witness"  # has a vote, but owns no sessions
ROLES: Final = (VOTER, LEARNER, WITNESS)

# The protocol levels that this release supports. All nodes write messages and entries at the level of the cluster map.
LEVEL_MIN: Final = 1
LEVEL_MAX: Final = 4

# Nodes in `cluster.conf` and in a cluster. With more, a node does not start, or the change is refused.
MEMBERS_MAX: Final = 64
SETTINGS_MAX: Final = 64
TEXT_MAX: Final = 512  # the maximum length of a string in the map
MAP_FORMAT: Final = 2  # the first item of a map entry. Entries with operations have 1 there (ownership/batches.py).
_MAP_HEAD: Final = b"\x95\x02"  # the first bytes of a map entry

Setting = int | str

CLIENT_ADDRESSES: Final = "audit.client_addresses"  # the setting that keeps client addresses out of the audit trail
ADDRESS_CHOICES: Final = ("record", "omit")
ADDRESSES_LEVEL: Final = 2  # From this protocol level on, audit events have a field for the client's address.

SHORT_LEASE: Final = "timing.short_lease_ms"
SHORT_LEASE_LEVEL: Final = 3

# Revocations are stored among the settings, so that the map's format stays the same. They are not a cluster.conf key,
# though, and the HTTP API shows them separately, so a CLI that is unaware of them can still change the settings. The
# same goes for the public addresses (raftstore/members/public_addresses.py).
REVOKED: Final = "certificates.revoked"
REVOKED_LEVEL: Final = 2


class LaterSetting(NamedTuple):
    """A setting that was introduced with a later protocol level.

    A map contains it only once an operator has chosen a value, and never below its level, because the nodes and CLIs of
    earlier releases refuse to change a map with an unknown setting.
    """

    level: int
    default: Setting


LATER_SETTINGS: Final = {
    CLIENT_ADDRESSES: LaterSetting(ADDRESSES_LEVEL, ADDRESS_CHOICES[0]),
    SHORT_LEASE: LaterSetting(SHORT_LEASE_LEVEL, 0),
}


def later_defaults() -> dict[str, Setting]:
    """Return the values that apply when a map lacks the later settings, regardless of cluster.conf."""
    return {name: later.default for name, later in LATER_SETTINGS.items()}


class Member(NamedTuple):
    """One node of the cluster."""

    node_id: str  #: Its id.
    address: str  #: Where the other nodes reach it, as "host:port".
    role: str = VOTER  #: "voter", "learner" or "witness".
    weight: int = 1  #: Its share of new sessions, relative to the other members.
    store_id: int = 0  #: The data directory that has this member's seat, or 0 if it has no seat.

    @property
    def votes(self) -> bool:
        """Whether this member should have a seat."""
        return self.role != LEARNER

    @property
    def owns(self) -> bool:
        """Whether this member may own sessions."""
        return self.role != WITNESS


class ClusterMap(NamedTuple):
    """Who belongs to the cluster, and the settings that all nodes share."""

    version: int  #: 1 at bootstrap, incremented with each change.
    cluster_id: str  #: 32 hex digits that distinguish this cluster from others with the same name.
    level: int  #: The protocol level that all nodes speak.
    members: tuple[Member, ...]  #: Sorted by id.
    settings: tuple[tuple[str, Setting], ...]  #: Sorted by name, such as "timing.lease_ttl_ms".

    def member(self, node_id: str) -> Member | None:
        """Return the member with this id, or None."""
        for member in self.members:
            if member.node_id == node_id:
                return member
        return None

    @property
    def node_ids(self) -> tuple[str, ...]:
        """The ids of all members."""
        return tuple(member.node_id for member in self.members)

    @property
    def seats(self) -> dict[str, int]:
        """The store id of each member that has a seat."""
        return {member.node_id: member.store_id for member in self.members if member.store_id}

    @property
    def weights(self) -> dict[str, int]:
        """Each node's share of new sessions, relative to the others."""
        return {member.node_id: member.weight * member.owns for member in self.members}

    @property
    def revoked(self) -> Mapping[str, int]:
        """For each revoked name, the Unix time in seconds before which its certificates are refused."""
        return read_revoked_names(str(dict(self.settings).get(REVOKED, ""))) or NOBODY

    def with_revoked(self, revoked: Mapping[str, int]) -> ClusterMap:
        """Return the next map, with these revocations replacing the current ones."""
        return self.with_settings({REVOKED: pack_revoked(revoked)})

    @property
    def public_addresses(self) -> Mapping[str, str]:
        """The public address of each node that has one. A sticky node's map covers all nodes in its cluster.conf."""
        return _public_addresses_in(self.settings)

    def public_address(self, node_id: str) -> str | None:
        """Return where VPN clients reach a node, as "host:port" or "[IPv6]:port", or None if that is not set."""
        return self.public_addresses.get(node_id)

    def with_public_addresses(self, addresses: Mapping[str, str]) -> ClusterMap:
        """Return the next map, with these public addresses replacing the current ones. Requires protocol level 3."""
        return addressed(self, addresses)._replace(version=self.version + 1)

    def with_member(self, member: Member) -> ClusterMap:
        """Return the next map, in which this member is added or replaces the one with the same id."""
        others = [other for other in self.members if other.node_id != member.node_id]
        return self._replace(version=self.version + 1, members=tuple(sorted([*others, member])))

    def without_member(self, node_id: str) -> ClusterMap:
        """Return the next map, without this member and its public address."""
        others = tuple(other for other in self.members if other.node_id != node_id)
        addresses = {other: address for other, address in self.public_addresses.items() if other != node_id}
        return self._replace(members=others).with_public_addresses(addresses)

    def as_asked(self) -> ClusterMap:
        """Return the map without its version and its seats, which leaves what operators have requested."""
        return self._replace(version=0, members=tuple(member._replace(store_id=0) for member in self.members))

    def with_settings(self, changed: dict[str, Setting]) -> ClusterMap:
        """Return the next map, with some settings changed."""
        settings = tuple(sorted({**dict(self.settings), **changed}.items()))
        return self._replace(version=self.version + 1, settings=settings)


@lru_cache(maxsize=8)  # Called for each refusal that names an owner.
def _public_addresses_in(settings: tuple[tuple[str, Setting], ...]) -> Mapping[str, str]:
    return read_public_addresses(settings) or {}


def addressed(cluster_map: ClusterMap, addresses: Mapping[str, str]) -> ClusterMap:
    """Return the same version of a map with these public addresses. A map that never had any gets no empty setting."""
    if not addresses and not pieces_in(cluster_map.settings):
        return cluster_map
    others = {name: value for name, value in cluster_map.settings if not name.startswith(PIECE)}
    return cluster_map._replace(settings=tuple(sorted({**others, **pack_public_addresses(addresses)}.items())))


def plain_settings(cluster_map: ClusterMap) -> dict[str, Setting]:
    """Return the settings of a map without its revocations and public addresses: the shared keys of cluster.conf."""
    return {name: value for name, value in cluster_map.settings if name != REVOKED and not name.startswith(PIECE)}


def keeping_unspecified(wanted: ClusterMap, previous: ClusterMap) -> ClusterMap:
    """Return `wanted` with the revocations and public addresses of `previous`, unless it specifies its own.

    The CLI of an earlier release specifies neither. A member that it removes loses its public address.
    """
    kept = {name: value for name, value in previous.settings if name == REVOKED and name not in dict(wanted.settings)}
    if pieces_in(previous.settings) and not pieces_in(wanted.settings):
        removed = set(previous.node_ids) - set(wanted.node_ids)
        addresses = {
            node_id: address for node_id, address in previous.public_addresses.items() if node_id not in removed
        }
        kept |= pack_public_addresses(addresses)
    return wanted.with_settings(kept)._replace(version=wanted.version) if kept else wanted


def why_level_too_low(applied: ClusterMap | None, level: int, feature: str) -> Unavailable | None:
    """Return a refusal if the feature needs a higher protocol level than the cluster uses, or None.

    `applied` is the map that this node has applied. The level never decreases, so once a feature is allowed, it stays
    allowed. `Core.submit` calls this for every operation. Any other feature of a later level must call it before doing
    anything.
    """
    now = LEVEL_MIN if applied is None else applied.level
    if level <= now:
        return None
    detail = (
        f"{feature} needs protocol level {level}, but the cluster uses level {now}; when all nodes run a release that "
        f"speaks level {level}, run `raftstore config set level {level}`"
    )
    return Unavailable(Reason.CHANGE_REFUSED, detail)


def why_no_public_addresses(cluster_map: ClusterMap) -> Unavailable | None:
    """Return a refusal if this map's protocol level is too low for public addresses, or None."""
    return why_level_too_low(cluster_map, PUBLIC_ADDRESSES_LEVEL, "a public address")


def map_as_dict(cluster_map: ClusterMap) -> dict[str, object]:
    """Return a map as plain JSON types, for display and for the HTTP API. Store ids are hexadecimal.

    The key "revoked" appears after the first revocation, and "public_addresses" after the first public address is set.
    """
    members = [{**member._asdict(), "store_id": f"{member.store_id:016x}"} for member in cluster_map.members]
    shown = {**cluster_map._asdict(), "members": members, "settings": plain_settings(cluster_map)}
    if REVOKED in dict(cluster_map.settings):
        shown["revoked"] = dict(cluster_map.revoked)
    if pieces_in(cluster_map.settings):
        shown["public_addresses"] = dict(cluster_map.public_addresses)
    return shown


def map_from_dict(shown: Any) -> ClusterMap | None:
    """Parse the output of `map_as_dict`. Returns None if it is not a valid map. Never raises."""
    try:
        members = [
            [*({**member, "store_id": int(member["store_id"], 16)}[f] for f in Member._fields)]
            for member in shown["members"]
        ]
        by_name = dict(shown["settings"].items())
        if REVOKED in by_name or pieces_in(by_name.items()):
            return None
        if "revoked" in shown:
            by_name[REVOKED] = pack_revoked(shown["revoked"])
            if read_revoked_names(by_name[REVOKED]) != shown["revoked"]:
                return None
        if "public_addresses" in shown:
            pieces = pack_public_addresses(shown["public_addresses"])
            if read_public_addresses(pieces.items()) != shown["public_addresses"]:
                return None
            by_name |= pieces
        settings = [[name, value] for name, value in sorted(by_name.items())]
        return read_map([shown["version"], shown["cluster_id"], shown["level"], members, settings])
    except (KeyError, TypeError, ValueError, AttributeError):
        return None


def settings_in_force(cluster_map: ClusterMap) -> dict[str, Setting]:
    """Return a map's settings by name, including the defaults of the later settings that its level supports."""
    defaults = {name: later.default for name, later in LATER_SETTINGS.items() if later.level <= cluster_map.level}
    return dict(sorted({**defaults, **plain_settings(cluster_map)}.items()))


def known_at(level: int, settings: Mapping[str, Setting]) -> dict[str, Setting]:
    """Return only the settings that a map of this protocol level may hold."""
    too_new = {name for name, later in LATER_SETTINGS.items() if later.level > level}
    return {name: value for name, value in settings.items() if name not in too_new}


class KnownMap(NamedTuple):
    """What a node reports about its cluster to peers when they connect."""

    cluster_id: str = ""  # "" while the node belongs to no cluster
    version: int = 0  # of the newest map that it has applied, or 0
    members: frozenset[str] = frozenset()  # the ids in that map, and in the newest one of its log
    level: int = LEVEL_MIN  # the protocol level that the cluster speaks
    newest: int = 0  # the version of the newest map in its log, which may never be committed
    has_led: bool = False  # whether the node knows that its cluster has had a leader


class Hello(NamedTuple):
    """How a node introduces itself to a peer, in the first message on their connection."""

    cluster: str
    node_id: str
    incarnation: int  # the random number of its process
    store_id: int  # the random number of its data directory, never 0
    cluster_id: str  # This field and the next two come from its `KnownMap`.
    map_version: int
    level: int
    level_min: int  # the protocol levels that its release supports
    level_max: int
    generation: int  # The dialing node numbers its connections, and the accepting node echoes the number.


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


class MapEntry(NamedTuple):
    """What a map entry of the log holds."""

    stamp_ms: int  # cluster time
    wall_ms: int  # the leader's wall clock, informational only
    asked_by: str  # who requested the change, informational only
    cluster_map: ClusterMap


def pack_map_entry(entry: MapEntry) -> bytes:
    """Return the payload of a map entry. A long `asked_by` is truncated, or the entry would be unreadable."""
    import msgpack  # Imported lazily, because the CLI imports this module too and does not need msgpack.

    asked_by = entry.asked_by[:TEXT_MAX]
    packed: bytes = msgpack.packb([MAP_FORMAT, entry.stamp_ms, entry.wall_ms, asked_by, entry.cluster_map])
    return packed


def read_map_entry(payload: bytes) -> MapEntry | None:
    """Decode a log entry. Returns None if it is not a map entry or is damaged. Never raises."""
    if payload[:2] != _MAP_HEAD:
        return None
    import msgpack

    try:
        _, stamp_ms, wall_ms, asked_by, fields = msgpack.unpackb(payload, strict_map_key=True, max_ext_len=0)
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException):
        return None
    cluster_map = read_map(fields)
    if cluster_map is None or not (_is_number(stamp_ms) and _is_number(wall_ms) and type(asked_by) is str):
        return None
    return MapEntry(stamp_ms, wall_ms, asked_by, cluster_map)


def read_map(fields: object) -> ClusterMap | None:
    """Return the map for these decoded msgpack fields, or None if they are not a valid map. Never raises."""
    if type(fields) is not list or len(fields) != len(ClusterMap._fields):
        return None
    version, cluster_id, level, members, settings = fields
    if not (_is_number(version) and version and _is_text(cluster_id) and _is_number(level)):
        return None
    if not (type(members) is list and 0 < len(members) <= MEMBERS_MAX and all(map(_is_member, members))):
        return None
    if not (type(settings) is list and len(settings) <= SETTINGS_MAX and all(map(_is_setting, settings))):
        return None
    ids = [member[0] for member in members]
    names = [name for name, _ in settings]
    if ids != sorted(set(ids)) or names != sorted(set(names)) or read_public_addresses(settings) is None:
        return None
    all_members = tuple(Member(*member) for member in members)
    return ClusterMap(version, cluster_id, level, all_members, tuple((name, value) for name, value in settings))


def _is_readable(cluster_map: ClusterMap) -> bool:
    """Whether this map survives a round trip through the log. Nodes stop if they cannot read a map."""
    import msgpack

    try:
        return read_map(msgpack.unpackb(msgpack.packb(cluster_map))) == cluster_map
    except (TypeError, ValueError, OverflowError):
        return False


def _is_number(value: object, bits: int = 53) -> bool:  # Every JSON reader can hold 53 bits exactly.
    return type(value) is int and 0 <= value < 1 << bits


def _is_text(value: object) -> bool:
    return type(value) is str and len(value) <= TEXT_MAX and value.isprintable()


def _is_member(fields: object) -> bool:
    if type(fields) is not list or len(fields) != len(Member._fields):
        return False
    node_id, address, role, weight, store_id = fields
    names = _is_text(node_id) and node_id and _is_text(address) and role in ROLES
    return bool(names and _is_number(weight) and _is_number(store_id, 64) and (role != LEARNER or not store_id))


def _is_setting(pair: object) -> bool:
    if type(pair) is not list or len(pair) != 2:
        return False
    name, value = pair
    if name == REVOKED:
        return type(value) is str and read_revoked_names(value) is not None
    return _is_text(name) and (_is_number(value) or _is_text(value))


class LeaderView(NamedTuple):
    """What a leader knows when it is asked for a new map."""

    node_id: str  # of the leader
    is_ready: bool  # whether an entry of its own term is committed
    is_settled: bool  # whether its newest map is committed
    caught_up: Collection[tuple[str, int]]  # (node, store id) of all directories that are connected and up to date
    levels: Mapping[str, tuple[int, int]]  # the range of levels that each connected node currently supports


def next_seat_change(now: ClusterMap, caught_up: Collection[tuple[str, int]]) -> ClusterMap | None:
    """Return the next map if the leader should revoke or assign a seat now, or None.

    These are the only changes that the leader makes unprompted. Together they replace a lost disk. See `LeaderView` for
    `caught_up`.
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


def why_not_change(now: ClusterMap, wanted: ClusterMap, leader: LeaderView) -> str | None:
    """Return why the leader must not replace the map `now` with `wanted`, or None if it may.

    The caller has checked that the settings are consistent.
    """
    if not leader.is_ready or not leader.is_settled:
        # Without a committed entry of its own term, a leader could introduce a change that conflicts with an earlier
        # leader's. And with two changes in flight, two sets of seats could differ by two.
        return "the previous change is not committed yet; try again in a moment"
    if not _is_readable(wanted):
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
    for name, value in wanted.settings:
        if name in LATER_SETTINGS and (level := LATER_SETTINGS[name].level) > wanted.level:
            return (
                f"{name} needs protocol level {level}, but the cluster uses level {now.level}; when all nodes run a "
                f"release that speaks level {level}, run `raftstore config set level {level} {name} {value}`"
            )
    if REVOKED in dict(wanted.settings) and (too_low := why_level_too_low(wanted, REVOKED_LEVEL, "a revocation")):
        return too_low.detail
    if pieces_in(wanted.settings) and (too_low := why_no_public_addresses(wanted)):
        return too_low.detail
    for node_id in wanted.node_ids if wanted.level > now.level else ():
        # A node may have been downgraded, so only what it reported on its current connection counts.
        if node_id not in leader.levels:
            return f"{node_id} is not connected, so its release is unknown; start it, or remove it"
        if not leader.levels[node_id][0] <= wanted.level <= leader.levels[node_id][1]:
            return f"the release on {node_id} does not speak level {wanted.level}; upgrade that node first"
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
