"""The cluster map: who belongs to the cluster, who votes, and the settings that all nodes share.

The map stands in the log, as an entry of its own kind. So all nodes agree on it, and it can change while the cluster
serves. Each entry holds the whole map and never a difference. Raft counts votes by the newest map in its log, committed
or not (raftstore/store/raft/journal.py). The ownership machine goes by a map when it applies it.

**The seat.** A *store id* is the random number of one data directory, made when the directory is set up. A member has a
seat when its role votes and the map names the store id of its directory. Only a seat counts, for a majority, a vote, an
acknowledgement and a read. To Raft a directory is a server, and a server never forgets. So a disk that was lost is a
server that is gone for good, and the same node with an empty disk is a new server, which has no seat yet. It cannot
vote twice, because its votes do not count.

Two sets of seats that differ by one have no majorities without a common member. So the map changes by one seat at a
time, and then no two leaders can both commit. `why_not_change` has all rules.

The id of a restored cluster names the former one (`lineage.py`).

The map also holds the public addresses of the nodes (`public_addresses.py`) and the revoked certificates
(`revoked_names.py`). `raftstore/store/transport/revocations.py` has the file of those, and
`raftstore/manage/certificates/revocation.py` the procedure.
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

# The protocol levels that this release speaks. All nodes write messages and entries at the level of the cluster map.
LEVEL_MIN: Final = 1
LEVEL_MAX: Final = 4

MEMBERS_MAX: Final = 64
SETTINGS_MAX: Final = 64
TEXT_MAX: Final = 512  # how long a text in the map may be
MAP_FORMAT: Final = 2  # the first item of a map entry. Entries with operations have 1 there (ownership/batches.py).
_MAP_HEAD: Final = b"\x95\x02"  # how the bytes of a map entry begin

Setting = int | str

CLIENT_ADDRESSES: Final = "audit.client_addresses"  # the setting that can keep the clients' addresses out of the trail
ADDRESS_CHOICES: Final = ("record", "omit")
ADDRESSES_LEVEL: Final = 2  # From this protocol level on, audit events have a field for the client's address.

SHORT_LEASE: Final = "timing.short_lease_ms"
SHORT_LEASE_LEVEL: Final = 3

# The revocations travel among the settings, so that a map keeps its form. They are no key of cluster.conf, though, and
# the HTTP API shows them apart. So a command line that knows nothing of them can still change the settings. The
# same holds for the public addresses (raftstore/members/public_addresses.py).
REVOKED: Final = "certificates.revoked"
REVOKED_LEVEL: Final = 2


class LaterSetting(NamedTuple):
    """A setting that has come with a later protocol level.

    A map holds it only once somebody has chosen a value, and never below its level. Nodes and command lines of an
    earlier release refuse to change a map with a name that they do not know.
    """

    level: int
    default: Setting


LATER_SETTINGS: Final = {
    CLIENT_ADDRESSES: LaterSetting(ADDRESSES_LEVEL, ADDRESS_CHOICES[0]),
    SHORT_LEASE: LaterSetting(SHORT_LEASE_LEVEL, 0),
}


def later_defaults() -> dict[str, Setting]:
    """Return the values that count for the later settings where a map lacks them, whatever cluster.conf says."""
    return {name: later.default for name, later in LATER_SETTINGS.items()}


class Member(NamedTuple):
    """One node of the cluster."""

    node_id: str  #: Its id.
    address: str  #: Where the other nodes reach it, as "host:port".
    role: str = VOTER  #: "voter", "learner" or "witness".
    weight: int = 1  #: How many of the new sessions should begin there, compared with the others.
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

    version: int  #: 1 at the bootstrap, and one more with each change.
    cluster_id: str  #: 32 hex digits that tell this cluster from any other one of the same name.
    level: int  #: The protocol level that all nodes speak.
    members: tuple[Member, ...]  #: Sorted by their ids.
    settings: tuple[tuple[str, Setting], ...]  #: Sorted by their names, such as "timing.lease_ttl_ms".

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
        """How many of the new sessions should begin at each node, compared with the others."""
        return {member.node_id: member.weight * member.owns for member in self.members}

    @property
    def revoked(self) -> Mapping[str, int]:
        """For each revoked name, the Unix time in seconds before which its certificates are refused."""
        return read_revoked_names(str(dict(self.settings).get(REVOKED, ""))) or NOBODY

    def with_revoked(self, revoked: Mapping[str, int]) -> ClusterMap:
        """Return the next map, with these revocations in place of the present ones."""
        return self.with_settings({REVOKED: pack_revoked(revoked)})

    @property
    def public_addresses(self) -> Mapping[str, str]:
        """The public address of each node that has one. A sticky node's map has those of all nodes in its file."""
        return _public_addresses_in(self.settings)

    def public_address(self, node_id: str) -> str | None:
        """Return where the clients of the VPN reach a node, as "host:port" or "[IPv6]:port", or None if nobody said."""
        return self.public_addresses.get(node_id)

    def with_public_addresses(self, addresses: Mapping[str, str]) -> ClusterMap:
        """Return the next map, with these public addresses in place of the present ones. They need protocol level 3."""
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
        """Return the map without its version and its seats. What is left is what operators have asked for."""
        return self._replace(version=0, members=tuple(member._replace(store_id=0) for member in self.members))

    def with_settings(self, changed: dict[str, Setting]) -> ClusterMap:
        """Return the next map, with some settings changed."""
        settings = tuple(sorted({**dict(self.settings), **changed}.items()))
        return self._replace(version=self.version + 1, settings=settings)


@lru_cache(maxsize=8)  # A node asks for each refusal that names an owner.
def _public_addresses_in(settings: tuple[tuple[str, Setting], ...]) -> Mapping[str, str]:
    return read_public_addresses(settings) or {}


def addressed(cluster_map: ClusterMap, addresses: Mapping[str, str]) -> ClusterMap:
    """Return the same version of a map with these public addresses. One that never had any gets no setting for none."""
    if not addresses and not pieces_in(cluster_map.settings):
        return cluster_map
    others = {name: value for name, value in cluster_map.settings if not name.startswith(PIECE)}
    return cluster_map._replace(settings=tuple(sorted({**others, **pack_public_addresses(addresses)}.items())))


def plain_settings(cluster_map: ClusterMap) -> dict[str, Setting]:
    """Return the settings of a map without its revocations and public addresses: the shared keys of cluster.conf."""
    return {name: value for name, value in cluster_map.settings if name != REVOKED and not name.startswith(PIECE)}


def keeping_unspecified(wanted: ClusterMap, previous: ClusterMap) -> ClusterMap:
    """Return `wanted` with the revocations and the public addresses of `previous`, unless it says itself what they are.

    The command line of an earlier release says nothing of them. A member that it removes loses its public address.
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
    """Return the refusal of a feature that needs a protocol level which the cluster does not use yet, or None.

    `applied` is the map that this node has applied. The level never goes back, so a feature that is allowed once stays
    so. `Core.submit` asks this for every operation. Any other feature of a later level asks before it does anything.
    """
    now = LEVEL_MIN if applied is None else applied.level
    if level <= now:
        return None
    detail = (
        f"{feature} needs protocol level {level}, but the cluster uses level {now}; when all nodes run a release that "
        f"speaks level {level}, type `raftstore config set level {level}`"
    )
    return Unavailable(Reason.CHANGE_REFUSED, detail)


def why_no_public_addresses(cluster_map: ClusterMap) -> Unavailable | None:
    """Return the refusal of a public address if the protocol level of this map is too low for one, or None."""
    return why_level_too_low(cluster_map, PUBLIC_ADDRESSES_LEVEL, "a public address")


def map_as_dict(cluster_map: ClusterMap) -> dict[str, object]:
    """Return a map in plain JSON types, for people and for the HTTP API. Store ids are hexadecimal digits.

    The key "revoked" is there from the first revocation on, and "public_addresses" from the first such address on.
    """
    members = [{**member._asdict(), "store_id": f"{member.store_id:016x}"} for member in cluster_map.members]
    shown = {**cluster_map._asdict(), "members": members, "settings": plain_settings(cluster_map)}
    if REVOKED in dict(cluster_map.settings):
        shown["revoked"] = dict(cluster_map.revoked)
    if pieces_in(cluster_map.settings):
        shown["public_addresses"] = dict(cluster_map.public_addresses)
    return shown


def map_from_dict(shown: Any) -> ClusterMap | None:
    """Return the map that `map_as_dict` has shown, or None if this is none. Never raises."""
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
    """Return the settings of a map by their names, with the defaults of the later ones that its level has."""
    defaults = {name: later.default for name, later in LATER_SETTINGS.items() if later.level <= cluster_map.level}
    return dict(sorted({**defaults, **plain_settings(cluster_map)}.items()))


def known_at(level: int, settings: Mapping[str, Setting]) -> dict[str, Setting]:
    """Return those of the settings that a map of this protocol level may hold."""
    too_new = {name for name, later in LATER_SETTINGS.items() if later.level > level}
    return {name: value for name, value in settings.items() if name not in too_new}


class KnownMap(NamedTuple):
    """What a node tells others about its cluster when they connect."""

    cluster_id: str = ""  # "" while the node belongs to no cluster
    version: int = 0  # of the newest map that it has applied, or 0
    members: frozenset[str] = frozenset()  # the ids in that map, and in the newest one of its log
    level: int = LEVEL_MIN  # the protocol level that the cluster speaks
    newest: int = 0  # the version of the newest map in its log, which may never come true
    has_led: bool = False  # whether the node knows that its cluster has had a leader


class Hello(NamedTuple):
    """What a node says about itself to another one, as the first message on their connection."""

    cluster: str
    node_id: str
    incarnation: int  # the random number of its process
    store_id: int  # the random number of its data directory, never 0
    cluster_id: str  # This and the next two are from its `KnownMap`.
    map_version: int
    level: int
    level_min: int  # the protocol levels that its release speaks
    level_max: int
    generation: int  # The dialing node numbers its connections. The other one repeats the number.


def difference(before: ClusterMap | None, after: ClusterMap) -> str:
    """Return in words what a change of the cluster map has changed, for the audit trail and the log."""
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
    wall_ms: int  # the leader's wall clock, for people
    asked_by: str  # who wanted the change, for people
    cluster_map: ClusterMap


def pack_map_entry(entry: MapEntry) -> bytes:
    """Return the payload of a log entry with a map. A long `asked_by` is cut off, because nobody could read it."""
    import msgpack  # Here and below, because commands import this module too and have no use for that library.

    asked_by = entry.asked_by[:TEXT_MAX]
    packed: bytes = msgpack.packb([MAP_FORMAT, entry.stamp_ms, entry.wall_ms, asked_by, entry.cluster_map])
    return packed


def read_map_entry(payload: bytes) -> MapEntry | None:
    """Return what a log entry holds, or None if it is no map entry or a damaged one. Never raises."""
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
    """Return the map that msgpack has decoded to these fields, or None if they are none. Never raises."""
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
    """Whether nodes will find this very map when they read it from the log. They stop if they cannot read a map."""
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
    """What a leader knows when somebody asks it for a new map."""

    node_id: str  # of the leader
    is_ready: bool  # whether an entry of its own term is committed
    is_settled: bool  # whether its newest map is committed
    caught_up: Collection[tuple[str, int]]  # (node, store id) of all directories that are connected and up to date
    levels: Mapping[str, tuple[int, int]]  # the lowest and highest level that each connected node speaks now


def next_seat_change(now: ClusterMap, caught_up: Collection[tuple[str, int]]) -> ClusterMap | None:
    """Return the next map if the leader should take or give a seat now, or None.

    These are the only changes that nobody has to ask for. Together they replace a disk that was lost. `caught_up` is
    explained at `LeaderView`.
    """
    directories = dict(caught_up)
    for member in now.members:
        directory = directories.get(member.node_id, 0)
        if not member.votes or directory in (0, member.store_id):
            continue
        if member.store_id:
            # The member runs on another directory than the map names. That one may still come back, for example if a
            # volume was mounted late, and it has forgotten nothing. So it keeps its seat until the new one has caught
            # up.
            return now.with_member(member._replace(store_id=0))
        others = len(now.seats.items() & directories.items())
        if 2 * others > len(now.seats) + 1 or len(now.seats) == 1:
            # The other seats are a majority without the new one. So if it dies at once, the cluster goes on.
            return now.with_member(member._replace(store_id=directory))
    return None


def why_not_change(now: ClusterMap, wanted: ClusterMap, leader: LeaderView) -> str | None:
    """Return why the leader must not replace the map `now` by `wanted`, or None if it may.

    The caller has checked that the settings fit together.
    """
    if not leader.is_ready or not leader.is_settled:
        # Without an entry of its own term, a leader could bring in a change that contradicts one of an earlier leader.
        # And with two changes under way, two sets of seats could differ by two.
        return "the change before this one is not committed yet; try again in a moment"
    if not _is_readable(wanted):
        return "this is no valid cluster map, so no node could read it; check the roles, the addresses and the numbers"
    if wanted.version != now.version + 1:
        return (
            f"the change is based on version {wanted.version - 1} of the cluster map, but version {now.version} "
            "counts, because somebody else was faster; look at the present map and ask again"
        )
    if wanted.cluster_id != now.cluster_id:
        return "a change cannot make another cluster"
    missing = dict(now.settings).keys() - dict(wanted.settings) - pieces_in(now.settings).keys()
    if missing:
        # Each node would fall back to its own cluster.conf, and the files can differ.
        return f"a change cannot remove settings, but {', '.join(sorted(missing))} would be gone"
    if wanted.level < now.level:
        return f"the level cannot go back, because the log may hold what only level {now.level} knows"
    for name, value in wanted.settings:
        if name in LATER_SETTINGS and (level := LATER_SETTINGS[name].level) > wanted.level:
            return (
                f"{name} needs protocol level {level}, but the cluster uses level {now.level}; when all nodes run a "
                f"release that speaks level {level}, type `raftstore config set level {level} {name} {value}`"
            )
    if REVOKED in dict(wanted.settings) and (too_low := why_level_too_low(wanted, REVOKED_LEVEL, "a revocation")):
        return too_low.detail
    if pieces_in(wanted.settings) and (too_low := why_no_public_addresses(wanted)):
        return too_low.detail
    for node_id in wanted.node_ids if wanted.level > now.level else ():
        # A node may have gone back to an older release. So only what its present connection has said counts.
        if node_id not in leader.levels:
            return f"{node_id} is not connected, so nobody knows which release it runs; start it, or remove it"
        if not leader.levels[node_id][0] <= wanted.level <= leader.levels[node_id][1]:
            return f"the release on {node_id} does not speak level {wanted.level}; install one there that does"
    before = now.seats
    after = wanted.seats
    if len(set(before.items()) ^ set(after.items())) > 1:
        return "at most one member can get or lose its vote at a time"
    for node_id, _ in after.items() - before.items() - set(leader.caught_up):
        return f"{node_id} is not up to date with this data directory; it gets its vote by itself when it is"
    if after.get(leader.node_id) != before.get(leader.node_id):
        return f"{leader.node_id} leads; hand the leadership over first"
    for member in wanted.members:
        previous = now.member(member.node_id)
        if previous is not None and previous.votes and not member.votes:
            return f"{member.node_id} has a vote and cannot lose it while it stays; remove it and add it again"
    if not any(member.votes and member.owns for member in wanted.members):
        return "only witnesses would have a vote, and a witness that leads cannot end sessions whose time is over"
    if len(after.items() & set(leader.caught_up)) <= len(after) // 2:
        return (
            "the cluster would lose its majority, because too many of the members with a vote are not connected or not "
            "up to date; bring them back first"
        )
    return None
