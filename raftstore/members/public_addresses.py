"""How the cluster map stores the nodes' public addresses, which is where VPN clients reach them.

They are stored among the settings, so that the format of a map and its members stays the same. They form one string,
such as "vpn-1=198.51.100.1:443 vpn-2=[2001:db8::2]:443", split into numbered pieces. A release that is unaware of them
treats a map with a longer setting, or with too many settings, as garbage and skips it. It must be able to read the
map's protocol level, so that it stops instead.
"""

import re
from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Final

# Longer addresses are refused, so that the addresses of all members leave most of the settings free.
PUBLIC_ADDRESS_CHARS_MAX: Final = 128
PIECE: Final = "public_addresses."  # A piece is named by this prefix and its number.
PIECE_CHARS: Final = 512  # the longest setting that every release reads

_ENTRY = re.compile(rf"([a-z0-9-]{{1,32}})=([][A-Za-z0-9._:-]{{1,{PUBLIC_ADDRESS_CHARS_MAX}}})")


def pack_public_addresses(addresses: Mapping[str, str]) -> dict[str, str]:
    """Return the settings that hold these addresses. One empty piece means that there are none."""
    text = " ".join(f"{node_id}={address}" for node_id, address in sorted(addresses.items()))
    starts = range(0, max(len(text), 1), PIECE_CHARS)
    return {f"{PIECE}{number:02}": text[start : start + PIECE_CHARS] for number, start in enumerate(starts)}


def pieces_in(settings: Iterable[tuple[str, object]]) -> dict[str, object]:
    """Return the settings that hold public addresses."""
    return {name: value for name, value in settings if name.startswith(PIECE)}


def read_public_addresses(settings: Iterable[tuple[str, object]]) -> Mapping[str, str] | None:
    """Return the addresses in sorted settings, or None if `pack_public_addresses` would not write these pieces."""
    pieces = pieces_in(settings)
    entries = [_ENTRY.fullmatch(entry) for entry in "".join(map(str, pieces.values())).split()]
    addresses = {entry[1]: entry[2] for entry in entries if entry is not None}
    is_valid = not pieces or pack_public_addresses(addresses) == pieces
    return MappingProxyType(addresses) if is_valid else None


def address_changes_in_words(previous: Mapping[str, str], addresses: Mapping[str, str]) -> list[str]:
    """Describe the changes to the public addresses, for the audit trail."""
    changed = [node_id for node_id, address in addresses.items() if previous.get(node_id) != address]
    return [
        *(f"public_address of {node_id} is {addresses[node_id]}" for node_id in changed),
        *(f"{node_id} has no public_address" for node_id in previous if node_id not in addresses),
    ]
