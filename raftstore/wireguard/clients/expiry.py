"""Client expiry dates. They are stored next to the client's entry, so changing a date does not interrupt the tunnel."""

import time
from collections.abc import Mapping
from typing import NamedTuple

import orjson

from raftstore.system.wording import counted
from raftstore.wireguard.clients.entry import CLIENTS, DISABLED

EXPIRES = "wireguard-until/"  # The longest client name leaves only 16 characters for the prefix.
EXPIRED = "wireguard-ended/"  # The date moves here when it disables its client, so the audit event shows the cause.
EXPIRY_MAX_S = 253_370_764_800  # the start of the year 9999


class Expiry(NamedTuple):
    """The end of one client's access."""

    key: str  # the client's, because a stored record may have outlived an earlier client of the same name
    at_s: int  # Unix time
    has_disabled: bool = False  # whether expiry is the only reason that the client is disabled


def expiry_of(entries: Mapping[str, bytes], name: str) -> Expiry | None:
    """Return the expiry of an enabled or disabled client. An unreadable record counts as no expiry."""
    has_disabled = EXPIRES + name not in entries
    value = entries.get((EXPIRED if has_disabled else EXPIRES) + name)
    client = entries.get(CLIENTS + name) or entries.get(DISABLED + name)
    if value is None or client is None:
        return None
    try:
        fields = orjson.loads(value)
        is_valid = fields["key"] == orjson.loads(client)["key"] and 0 < int(fields["at"]) <= EXPIRY_MAX_S
    except KeyError, TypeError, ValueError:
        return None
    return (
        Expiry(fields["key"], int(fields["at"]), has_disabled and CLIENTS + name not in entries) if is_valid else None
    )


class ExpiredClients(NamedTuple):
    """The sorted names of the clients that were disabled by expiry."""

    on_time: list[str]
    early: list[str]  # Their dates are in the future by this machine's clock, so some clock is or was wrong.


def expired_in(entries: Mapping[str, bytes]) -> ExpiredClients:
    """Return the clients that are disabled only because they expired."""
    found = ExpiredClients([], [])
    now_s = time.time()
    for name in sorted(place.removeprefix(EXPIRED) for place in entries if place.startswith(EXPIRED)):
        expiry = expiry_of(entries, name)
        if expiry is not None and expiry.has_disabled:
            (found.on_time if expiry.at_s <= now_s else found.early).append(name)
    return found


def with_expired(problem: str, entries: Mapping[str, bytes]) -> str:
    """Append to an out-of-space error how many expired clients could be removed to make room."""
    count = len(expired_in(entries).on_time)
    if not count:
        return problem
    expired = counted(count, "client has", "clients have")
    return f"{problem}. {expired} expired; run `raftstore wireguard remove --expired` to make room"


def storing(entries: Mapping[str, bytes], name: str, expiry: Expiry | None) -> dict[str, bytes | None]:
    """Return the table changes that give a client this expiry, or remove its expiry."""
    wanted: dict[str, bytes | None] = {EXPIRES + name: None, EXPIRED + name: None}
    if expiry is not None:
        place = (EXPIRED if expiry.has_disabled else EXPIRES) + name
        wanted[place] = orjson.dumps({"key": expiry.key, "at": expiry.at_s})
    return {place: value for place, value in wanted.items() if value != entries.get(place)}


def expiring(entries: Mapping[str, bytes], name: str, expiry: Expiry) -> dict[str, bytes | None]:
    """Return the table changes that disable an enabled client because it has expired."""
    disabling = {CLIENTS + name: None, DISABLED + name: entries[CLIENTS + name]}
    return disabling | storing(entries, name, expiry._replace(has_disabled=True))
