"""When a client expires. That stands beside its entry in the shared table, so a new date interrupts no tunnel."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import NamedTuple

import orjson

from raftstore.system.wording import counted
from raftstore.wireguard.clients.entry import CLIENTS, DISABLED

EXPIRES = "wireguard-until/"  # With the longest name of a client, 16 characters are all that fit.
EXPIRED = "wireguard-ended/"  # The date moves here when it disables its client, so the audit event tells the cause.
EXPIRY_LEVEL = 3  # A gateway that speaks only protocol level 2 lets no client expire.
EXPIRY_MAX_S = 253_370_764_800  # the beginning of the year 9999


class Expiry(NamedTuple):
    """The end of one client's access."""

    key: str  # of the client, because an earlier release removes a client and leaves this behind
    at_s: int  # Unix time
    has_disabled: bool = False  # whether the client is disabled for no other reason


def expiry_of(entries: Mapping[str, bytes], name: str) -> Expiry | None:
    """Return the expiry of an enabled or a disabled client. What cannot be read counts as none."""
    has_disabled = EXPIRES + name not in entries
    value = entries.get((EXPIRED if has_disabled else EXPIRES) + name)
    client = entries.get(CLIENTS + name) or entries.get(DISABLED + name)
    if value is None or client is None:
        return None
    try:
        fields = orjson.loads(value)
        is_valid = fields["key"] == orjson.loads(client)["key"] and 0 < int(fields["at"]) <= EXPIRY_MAX_S
    except (KeyError, TypeError, ValueError):
        return None
    return (
        Expiry(fields["key"], int(fields["at"]), has_disabled and CLIENTS + name not in entries) if is_valid else None
    )


class ExpiredClients(NamedTuple):
    """The names of the clients that their dates have disabled, sorted."""

    on_time: list[str]
    early: list[str]  # Their dates lie ahead by this machine's clock, so some clock is or was wrong.


def expired_in(entries: Mapping[str, bytes]) -> ExpiredClients:
    """Return the clients that are disabled for no other reason than their dates."""
    found = ExpiredClients([], [])
    now_s = time.time()
    for name in sorted(place.removeprefix(EXPIRED) for place in entries if place.startswith(EXPIRED)):
        expiry = expiry_of(entries, name)
        if expiry is not None and expiry.has_disabled:
            (found.on_time if expiry.at_s <= now_s else found.early).append(name)
    return found


def with_expired(problem: str, entries: Mapping[str, bytes]) -> str:
    """Add to a refusal for lack of room how many expired clients could make some."""
    count = len(expired_in(entries).on_time)
    if not count:
        return problem
    expired = counted(count, "client has", "clients have")
    return f"{problem}. {expired} expired; run `raftstore wireguard remove --expired` to make room"


def storing(entries: Mapping[str, bytes], name: str, expiry: Expiry | None) -> dict[str, bytes | None]:
    """Return the changes of the table after which a client has this expiry, or none."""
    wanted: dict[str, bytes | None] = {EXPIRES + name: None, EXPIRED + name: None}
    if expiry is not None:
        place = (EXPIRED if expiry.has_disabled else EXPIRES) + name
        wanted[place] = orjson.dumps({"key": expiry.key, "at": expiry.at_s})
    return {place: value for place, value in wanted.items() if value != entries.get(place)}


def expiring(entries: Mapping[str, bytes], name: str, expiry: Expiry) -> dict[str, bytes | None]:
    """Return the changes of the table that disable an enabled client, because its time has come."""
    disabling = {CLIENTS + name: None, DISABLED + name: entries[CLIENTS + name]}
    return disabling | storing(entries, name, expiry._replace(has_disabled=True))
