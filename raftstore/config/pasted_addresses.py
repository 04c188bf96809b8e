"""Reads the hosts and addresses that people type or paste into a command.

This is stricter than `Address.parse`, which must go on reading whatever a cluster has stored. It refuses what no
resolver finds or what a resolver misreads, while somebody can still correct it. ValueError says why, and what to write.
"""

from __future__ import annotations

import re
from ipaddress import ip_address

from raftstore.config.addresses import Address
from raftstore.members.public_addresses import PUBLIC_ADDRESS_CHARS_MAX
from raftstore.system.text_files import with_plain_spaces

ADDRESS_CHARS_MAX = 2_048  # room for the longest host name inside a URL

# What stands around a host in a URL, in `api` of cluster.conf, in a command of ssh, or in the output of `ip address`.
_WRAPPED = re.compile(r"(?P<scheme>[A-Za-z][A-Za-z0-9+-]*://|tcp:(?=.*:))?(?:[^@/]*@)?(?P<bare>[^/?#]*)(?:[/?#].*)?")
_NUMBERS = re.compile(r"[0-9.]+")
_SHORT_LOOPBACK = re.compile(r"127(?:\.0)?\.(?P<last>[1-9][0-9]?)")
_NAME = re.compile(r"(?:[a-z0-9_-]{1,63}\.)*[a-z0-9_-]{1,63}\.?")
_ZONE = re.compile(r"([a-z0-9_-]{1,15}(\.[0-9]{1,4}){0,2})?")  # a device, which may be one of a VLAN


def read_address(text: str) -> Address:
    """Read "host:port" or "[IPv6]:port", where nodes reach a node."""
    text = _trimmed(text)
    bare = _unwrapped(text)
    try:
        address = _address(bare)
    except ValueError as problem:
        raise ValueError(f"{text!r} cannot be used, because {problem}. Write HOST:PORT.") from None
    if bare != text:
        # The port in a URL is most likely that of the API, so only the user can tell whether it is the right one.
        advice = f"Write {address}, if that is the port for other nodes and not the one of the API."
        raise ValueError(f"{text!r} cannot be used, because {_surplus(text, 'a host and a port')}. {advice}")
    return address


def read_public_address(text: str) -> Address:
    """Read "host:port" or "[IPv6]:port", where the clients of the VPN reach a node."""
    text = _trimmed(text)
    bare = _unwrapped(text)
    try:
        address = _address(bare)
        _check_public(address)
    except ValueError as problem:
        raise ValueError(f"{text!r} cannot be used, because {problem}. Write HOST:PORT.") from None
    if bare != text:
        raise ValueError(f"{text!r} cannot be used, because {_surplus(text, 'a host and a port')}. Write {address}.")
    return address


def _check_public(address: Address) -> None:
    if address.ip is not None and (address.ip.is_unspecified or address.ip.is_multicast):
        raise ValueError(f"no client can reach a node at {address.host}")
    if "%" in address.host:
        raise ValueError("the device after the % means nothing on the machine of a client")
    if len(str(address)) > PUBLIC_ADDRESS_CHARS_MAX:
        raise ValueError(f"a public address has at most {PUBLIC_ADDRESS_CHARS_MAX} characters")


def read_host(text: str) -> str:
    """Read a host name or an IP address. An IPv6 address may have brackets, and is returned without them."""
    text = _trimmed(text)
    bare = _unwrapped(text)
    has_port = "]:" in bare or bare.count(":") == 1
    try:
        host = _address(bare if has_port else f"{_in_brackets(bare)}:1").host
    except ValueError as problem:
        raise ValueError(f"{text!r} cannot be used, because {problem}.") from None
    if bare != text:
        raise ValueError(f"{text!r} cannot be used, because {_surplus(text, 'a host')}. Write {host}.")
    if has_port:
        raise ValueError(f"{text!r} cannot be used, because it has a port. Write {host}, and use --base-port.")
    return host


def _trimmed(text: str) -> str:
    if len(text) > ADDRESS_CHARS_MAX:
        raise ValueError(f"It has {len(text):,} characters, and no address has more than {ADDRESS_CHARS_MAX:,}.")
    return with_plain_spaces(text).strip().strip("\"'")


def _unwrapped(text: str) -> str:
    found = _WRAPPED.fullmatch(text)
    return found["bare"] if found else text


def _surplus(text: str, wanted: str) -> str:
    return "it is a URL" if "://" in text else f"it is more than {wanted}"


def _in_brackets(host: str) -> str:
    return f"[{host}]" if ":" in host and not host.startswith("[") else host


def _address(text: str) -> Address:
    address = Address.parse(text)
    host = address.host
    if ":" in host:
        if not _ZONE.fullmatch(host.partition("%")[2]):
            raise ValueError("only the name of a network device may follow the %")
    elif short := _SHORT_LOOPBACK.fullmatch(host):
        return address._replace(host=f"127.0.0.{short['last']}")
    elif _NUMBERS.fullmatch(host):
        try:
            ip_address(host)
        except ValueError:  # A resolver takes 10.0.1 for 10.0.0.1, and 010.0.0.1 for 8.0.0.1.
            raise ValueError("an IPv4 address has four numbers from 0 to 255, without leading zeros") from None
    elif not _NAME.fullmatch(host):
        raise ValueError("a host name has 1 to 63 characters between its dots")
    return address
