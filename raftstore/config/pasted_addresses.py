"""Reads the hosts, endpoints and networks that people type or paste, for all commands and procedures.

This is stricter than `Address.parse`, which must keep accepting whatever a cluster has stored. It rejects what no
resolver can find, or what a resolver would misread, while the user can still correct it. ValueError says why, and what
to write.
"""

import re
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network

from raftstore.config.addresses import Address
from raftstore.members.public_addresses import PUBLIC_ADDRESS_CHARS_MAX
from raftstore.system.text_files import with_plain_spaces

ADDRESS_CHARS_MAX = 2_048  # room for the longest host name inside a URL

# What surrounds a host in a URL, in `api` of cluster.conf, in an ssh command, or in the output of `ip address`.
_WRAPPED = re.compile(r"(?P<scheme>[A-Za-z][A-Za-z0-9+-]*://|tcp:(?=.*:))?(?:[^@/]*@)?(?P<bare>[^/?#]*)(?:[/?#].*)?")
_NUMBERS = re.compile(r"[0-9.]+")
_SHORT_LOOPBACK = re.compile(r"127(?:\.0)?\.(?P<last>[1-9][0-9]?)")
_NAME = re.compile(r"(?:[a-z0-9_-]{1,63}\.)*[a-z0-9_-]{1,63}\.?")
_ZONE = re.compile(r"([a-z0-9_-]{1,15}(\.[0-9]{1,4}){0,2})?")  # an interface, possibly a VLAN
_DOMAIN = re.compile(r"[A-Za-z0-9._-]{0,252}[A-Za-z.]")
_MISTYPED_ADDRESS = re.compile(r"(?=[0-9])([0-9lIoO]{1,3}\.){2,}[0-9]*[A-Za-z]?[0-9]*\.?")  # such as 10.8.0.l
_NUMBERED_HOST = re.compile(r"[a-z][a-z0-9_-]*\.[0-9]{1,3}")
_BROADCAST = IPv4Address("255.255.255.255")


def read_address(text: str) -> Address:
    """Read "host:port" or "[IPv6]:port", where nodes reach a node."""
    text = _trimmed(text)
    bare = _unwrapped(text)
    try:
        address = _address(bare)
        _check_no_typo(address)
    except ValueError as problem:
        raise ValueError(f"{text!r} cannot be used, because {problem}. Write HOST:PORT.") from None
    if bare != text:
        # The port in a URL is most likely that of the API, so only the user can tell whether it is the right one.
        advice = f"Write {address}, if that is the port for other nodes and not the one of the API."
        raise ValueError(f"{text!r} cannot be used, because {_surplus(text, 'a host and a port')}. {advice}")
    return address


def read_endpoint(text: str, default_port: int | None = None, *, allows_zone: bool = False) -> Address:
    """Read where the packets of a VPN go: "host:port", "[IPv6]:port", or only the host if there is a default port.

    A zone, as in [fe80::1%eth0]:51820, names a device of one machine. So it is refused unless `allows_zone` is set.
    """
    return _endpoint(text, default_port, allows_zone=allows_zone, is_stored=False)


def read_public_address(text: str, *, is_stored: bool = False) -> Address:
    """Read the endpoint at which the clients of the VPN reach a node.

    With `is_stored` a probable typo passes. Releases have stored those, and one must not keep a node from starting.
    """
    address = _endpoint(text, None, allows_zone=False, is_stored=is_stored)
    if len(str(address)) > PUBLIC_ADDRESS_CHARS_MAX:
        problem = f"a public address has at most {PUBLIC_ADDRESS_CHARS_MAX} characters"
        raise ValueError(f"{text!r} cannot be used, because {problem}. Write a shorter name.")
    return address


def _endpoint(text: str, default_port: int | None, *, allows_zone: bool, is_stored: bool) -> Address:
    text = _trimmed(text)
    bare = _unwrapped(text)
    try:
        address = _address(bare if default_port is None else _with_port(bare, default_port))
        if address.ip is not None and not (is_stored and address.ip == _BROADCAST):
            read_host_address(address.host)
        if "%" in address.host and not allows_zone:
            raise ValueError("the device after the % means nothing on another machine")
        if not is_stored:
            _check_no_typo(address)
    except ValueError as problem:
        form = "HOST:PORT" if default_port is None else "HOST or HOST:PORT"
        raise ValueError(f"{text!r} cannot be used, because {problem}. Write {form}.") from None
    if bare != text:
        raise ValueError(f"{text!r} cannot be used, because {_surplus(text, 'a host and a port')}. Write {address}.")
    return address


def read_host(text: str) -> str:
    """Read a host name or an IP address. An IPv6 address may have brackets, and is returned without them."""
    text = _trimmed(text)
    bare = _unwrapped(text)
    try:
        address = _address(_with_port(bare, 1))
        _check_no_typo(address)
    except ValueError as problem:
        raise ValueError(f"{text!r} cannot be used, because {problem}.") from None
    host = address.host
    if bare != text:
        raise ValueError(f"{text!r} cannot be used, because {_surplus(text, 'a host')}. Write {host}.")
    if _has_port(bare):
        raise ValueError(f"{text!r} cannot be used, because it has a port. Write {host}, and use --base-port.")
    return host


def read_network(text: str) -> IPv4Network | IPv6Network:
    """Read a network as `wg` does, for which 192.168.7.1/24 is the whole network. An address is a network of one."""
    try:
        return ip_network(_trimmed(text).replace("%", " "), strict=False)  # No network belongs to one device only.
    except ValueError:
        raise ValueError(f"{text!r} is not a network; write it like 192.168.7.0/24") from None


def read_dns(text: str) -> str:
    """Read a DNS server, or a search domain as wg-quick allows it in the same list. ValueError gives only the cause."""
    if _DOMAIN.fullmatch(text) and not _is_mistyped(text):
        return text
    return str(read_host_address(text.replace("%", " ")))


def read_host_address(text: str) -> IPv4Address | IPv6Address:
    """Read the IP address of a single host. ValueError gives only the cause."""
    if "/" in text:
        raise ValueError(f"{text!r} is not a single address; write it without the prefix length")
    address = ip_address(text)
    if address.is_unspecified or address.is_multicast or address == _BROADCAST:
        raise ValueError("no host can have this address")
    return address


def _trimmed(text: str) -> str:
    if len(text) > ADDRESS_CHARS_MAX:
        raise ValueError(f"It has {len(text):,} characters, and no address has more than {ADDRESS_CHARS_MAX:,}.")
    return with_plain_spaces(text).strip().strip("\"'")


def _unwrapped(text: str) -> str:
    found = _WRAPPED.fullmatch(text)
    return found["bare"] if found else text


def _surplus(text: str, wanted: str) -> str:
    return "it is a URL" if "://" in text else f"it is more than {wanted}"


def _has_port(text: str) -> bool:
    return "]:" in text or text.count(":") == 1


def _with_port(text: str, port: int) -> str:
    if _has_port(text):
        return text
    return f"[{text}]:{port}" if ":" in text and not text.startswith("[") else f"{text}:{port}"


def _check_no_typo(address: Address) -> None:
    if address.ip is None and _is_mistyped(address.host):
        raise ValueError(f"{address.host!r} is neither an IP address nor a host name")


def _is_mistyped(name: str) -> bool:
    """Return whether a host name looks like a typo.

    No name in DNS ends in a number, but one such as gw.1 may be in /etc/hosts.
    """
    ends_in_number = name.rpartition(".")[2].isdigit() and not _NUMBERED_HOST.fullmatch(name)
    return ends_in_number or ".." in name or _MISTYPED_ADDRESS.fullmatch(name) is not None


def _address(text: str) -> Address:
    address = Address.parse(text)
    host = address.host
    if ":" in host:
        if not _ZONE.fullmatch(host.partition("%")[2]):
            raise ValueError("only a network device name can follow the %")
    elif short := _SHORT_LOOPBACK.fullmatch(host):
        return address._replace(host=f"127.0.0.{short['last']}")
    elif _NUMBERS.fullmatch(host):
        try:
            ip_address(host)
        except ValueError:  # A resolver reads 10.0.1 as 10.0.0.1, and 010.0.0.1 as 8.0.0.1.
            raise ValueError("an IPv4 address has four numbers from 0 to 255, without leading zeros") from None
    elif not _NAME.fullmatch(host):
        raise ValueError("a host name has 1 to 63 characters between its dots")
    return address
