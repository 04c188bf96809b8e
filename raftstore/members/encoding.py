"""The two encodings of a cluster map: as an entry of the log, and as JSON. The readers trust nothing."""

from typing import Any, Final, NamedTuple

from raftstore.members.cluster_map import (
    LEARNER,
    MEMBERS_MAX,
    REVOKED,
    ROLES,
    SETTINGS_MAX,
    TEXT_MAX,
    ClusterMap,
    Member,
    plain_settings,
)
from raftstore.members.public_addresses import (
    pack_public_addresses,
    pieces_in,
    read_public_addresses,
)
from raftstore.members.revoked_names import pack_revoked, read_revoked_names

MAP_FORMAT: Final = 2  # the first item of a map entry. Entries with operations have 1 there (ownership/batches.py).
_MAP_HEAD: Final = b"\x95\x02"  # the first bytes of a map entry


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
    except ValueError, TypeError, RecursionError, msgpack.UnpackException:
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


def is_readable(cluster_map: ClusterMap) -> bool:
    """Whether this map survives a round trip through the log. Nodes stop if they cannot read a map."""
    import msgpack

    try:
        return read_map(msgpack.unpackb(msgpack.packb(cluster_map))) == cluster_map
    except TypeError, ValueError, OverflowError:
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
    except KeyError, TypeError, ValueError, AttributeError:
        return None
