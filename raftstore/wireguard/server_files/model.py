"""What the file of a WireGuard server says, whichever program it was written for."""

from __future__ import annotations

from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address, IPv6Interface, IPv6Network
from typing import NamedTuple

from raftstore.system.reprs import repr_without

SERVER_SECTIONS_MAX = 65_536  # A file with more sections or clients is refused. The shared table holds 16,384 clients.
SERVER_ADDRESSES_MAX = 131_072  # So is one with more addresses.
SERVER_NOTES_MAX = 65_536  # So is one that causes more warnings.
COMMAND_CHARS_MAX = 2_000  # A longer command in a server's file is quoted, and not examined.

Network = IPv4Network | IPv6Network
Interface = IPv4Interface | IPv6Interface


class LineError(Exception):
    """A file cannot be used. The text says why, and holds no key. `line` is None if no single line is to blame."""

    def __init__(self, line: int | None, problem: str) -> None:
        super().__init__(problem if line is None else f"line {line}: {problem}")
        self.problem = problem


class OtherFileLine(int):
    """A line of a file that is read after the named one. It sorts behind those before it, and prints with its file."""

    place: str

    def __new__(cls, lines_before: int, number: int, file: str) -> OtherFileLine:
        """`number` counts within `file`."""
        line = super().__new__(cls, lines_before + number)
        line.place = f"{number} of {file}"
        return line

    def __str__(self) -> str:
        return self.place


def too_many(line: int | None, most: int, things: str) -> LineError:
    """Return the error for a file beyond one of the limits."""
    return LineError(line, f"the file has more than {most:,} {things}. Is it the right one?")


class Command(NamedTuple):
    """One of the commands that a server runs when its device comes up or goes down."""

    line: int
    text: str
    is_nat: bool = False  # whether `masquerade` takes its place
    nat_device: str | None = None  # if it translates only what leaves by this device

    def __repr__(self) -> str:
        return repr_without(self, "text")


class Note(NamedTuple):
    """What people should know about a line: that it is not taken over, or that `wg` reads it in a surprising way."""

    line: int
    text: str

    def __str__(self) -> str:
        return f"line {self.line}: {self.text}"


@dataclass
class ServerPeer:
    """One peer of a server."""

    public_key: str
    line: int = field(default=0, compare=False)  # where it begins in the file
    name: str = ""  # valid as the name of a client, and unique in the file
    label: str | None = None  # the name as the file wrote it
    allowed_ips: list[Network] = field(default_factory=list)
    preshared_key: str | None = field(default=None, repr=False)
    endpoint: str | None = None
    keepalive: int | None = None
    is_disabled: bool = False
    expires_at: int | None = None  # Unix time in seconds
    has_expired: bool = False  # whether it is disabled for no other reason
    problem: str | None = None  # what the file lacks, so that nobody could serve the peer from it
    # What stands before the length of a network, such as 10.8.0.2 in 10.8.0.2/24. The peer probably has that address.
    written_addresses: list[IPv4Address | IPv6Address] = field(default_factory=list, compare=False)
    # The line of each setting by its name, and of each item of AllowedIPs
    lines: dict[str | Network, int] = field(default_factory=dict, compare=False)
    lost_parts: list[Note] = field(default_factory=list, compare=False)  # wrong values, without which it was read


@dataclass
class Server:
    """One server with its peers. None means that the file does not say."""

    source: str = ""  # the name of the file in messages
    private_key: str | None = field(default=None, repr=False)
    key_file: str | None = None  # from where the server loads a private key that is not in the file
    addresses: list[Interface] = field(default_factory=list)  # its own in the tunnel
    port: int | None = None
    mtu: int | None = None
    endpoint: str | None = None  # the host to which clients send, perhaps with a port
    has_nat: bool = False
    nat_device: str | None = None  # through which translated packets leave
    # What the reader has guessed, by the key of [wireguard] that follows from it
    guesses: dict[str, str] = field(default_factory=dict)
    peers: list[ServerPeer] = field(default_factory=list)
    notes: list[Note] = field(default_factory=list)
    commands: list[Command] = field(default_factory=list, repr=False)  # at its start. They may hold keys.
    stop_commands: list[Command] = field(default_factory=list, repr=False)
    _address_count: int = field(default=0, init=False, repr=False, compare=False)

    def count_addresses(self, line: int, count: int) -> None:
        """Count the addresses of a line before they are read. Raises LineError if the file has too many."""
        self._address_count += count
        if self._address_count > SERVER_ADDRESSES_MAX:
            raise too_many(line, SERVER_ADDRESSES_MAX, "addresses")

    def note(self, line: int, text: str) -> None:
        """Keep a remark for people. Raises LineError if there are too many."""
        if len(self.notes) == SERVER_NOTES_MAX:
            raise too_many(line, SERVER_NOTES_MAX, "settings that need a warning")
        self.notes.append(Note(line, text))
