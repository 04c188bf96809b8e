"""Parses single values as `wg` does. Each function raises LineError on invalid input."""

import re
from contextlib import suppress
from ipaddress import ip_interface
from typing import NamedTuple

from raftstore.config.pasted_addresses import read_endpoint
from raftstore.config.typed_values import split_list
from raftstore.errors import InvalidArgument
from raftstore.system.reprs import repr_without
from raftstore.system.text_files import QUOTES
from raftstore.wireguard.clients.keys import check_key, why_no_key
from raftstore.wireguard.server_files.hiding import holds_key, shown_value
from raftstore.wireguard.server_files.model import Interface, LineError

NO_KEY = "A" * 43 + "="  # WireGuard treats an all-zero key as no key.
NUMBER_MAX = 65_535

_NUMBER = re.compile(r"0*([0-9]{1,5})")
# Python's parser alone would also accept netmasks and zones.
_ADDRESS = re.compile(r"[0-9A-Fa-f:.]{2,45}(/[0-9]{1,3})?")


class Setting(NamedTuple):
    """A key with its value. For a known key, `name` is spelled as in the man page."""

    line: int
    name: str
    value: str

    def __repr__(self) -> str:
        return repr_without(self, "name", "value")  # If a line has only a secret key, it ends up in `name`.

    @property
    def compact(self) -> str:
        """The value without whitespace, which `wg` ignores everywhere."""
        return "".join(self.value.split())

    def wrong(self, problem: str) -> LineError:
        """Return the error for this setting."""
        if self.value.startswith(tuple(QUOTES)):
            problem = "the value is in quotes, which WireGuard does not allow. Remove them."
        return LineError(self.line, f"{self.name}: {problem}")


def key(setting: Setting) -> str:
    """Parse a key. The error message never shows it."""
    try:
        return check_key(setting.compact)
    except InvalidArgument:
        found = why_no_key(setting.compact)
        raise setting.wrong(f'the key {found}. A WireGuard key has 44 characters and ends in "=".') from None


def secret_key(setting: Setting) -> str | None:
    """Parse a private or preshared key. The all-zero key gives None."""
    found = key(setting)
    return None if found == NO_KEY else found


def number(setting: Setting, off: str | None = None) -> int | None:
    """Parse a port, an MTU or an interval. Zero and the word `off` give None."""
    if setting.compact.lower() == off:
        return None
    digits = _NUMBER.fullmatch(setting.compact)
    if digits is None or int(digits[1]) > NUMBER_MAX:
        raise setting.wrong(f"{shown_value(setting.value)} is not a number from 0 to {NUMBER_MAX}.")
    return int(digits[1]) or None


def address(setting: Setting, text: str) -> Interface:
    """Parse one item of the setting: an IP address with an optional prefix length."""
    try:
        if _ADDRESS.fullmatch(text):
            return ip_interface(text)
    except ValueError:
        pass
    advice = "Write addresses like 10.8.0.2/32, with commas between them."
    raise setting.wrong(f"{shown_value(text)} is not an IP address or network. {advice}")


def words(setting: Setting) -> list[str]:
    """Split a list separated by commas or spaces."""
    return split_list(setting.value)


def endpoint(setting: Setting) -> str:
    """Parse "host:port". `wg` also accepts an IPv6 address without brackets."""
    host, _, port = setting.compact.rpartition(":")
    if ":" in host and not host.startswith("["):
        host = f"[{host}]"
    with suppress(ValueError):  # Its message could show a key.
        if not holds_key(setting.compact) or "." in host:
            return str(read_endpoint(f"{host}:{port}", allows_zone=True))
    advice = "Write it like vpn.example.org:51820 or [2001:db8::1]:51820."
    raise setting.wrong(f"{shown_value(setting.value)} is not a host and port. {advice}")
