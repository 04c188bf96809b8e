"""The contents of a WireGuard server's file, whichever program it was written for."""

from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address, IPv6Interface, IPv6Network
from typing import NamedTuple

from raftstore.system.reprs import repr_without

SERVER_SECTIONS_MAX = 65_536  # A file with more sections or clients is rejected. The shared table holds 16,384 clients.
SERVER_ADDRESSES_MAX = 131_072  # A server file with more addresses is rejected.
SERVER_NOTES_MAX = 65_536  # A server file that causes more warnings is rejected.
COMMAND_CHARS_MAX = 2_000  # A longer command in a server file is quoted, but not analyzed.

Network = IPv4Network | IPv6Network
Interface = IPv4Interface | IPv6Interface


class LineError(Exception):
    """A file is unusable. The message says why, and contains no key. `line` is None if no single line is to blame."""

    def __init__(self, line: int | None, problem: str) -> None:
        super().__init__(problem if line is None else f"line {line}: {problem}")
        self.problem = problem


class OtherFileLine(int):
    """A line number in a drop-in file. It sorts after the lines of earlier files, and prints with its file name."""

    place: str

    def __new__(cls, lines_before: int, number: int, file: str) -> OtherFileLine:
        """`number` is the line number within `file`."""
        line = super().__new__(cls, lines_before + number)
        line.place = f"{number} of {file}"
        return line

    def __str__(self) -> str:
        return self.place


def too_many(line: int | None, most: int, things: str) -> LineError:
    """Return the error for a file that exceeds a limit."""
    return LineError(line, f"the file has more than {most:,} {things}. Is it the right one?")


class Command(NamedTuple):
    """One of the commands that a server runs when its device comes up or goes down."""

    line: int
    text: str
    is_nat: bool = False  # whether `masquerade` replaces it
    nat_device: str | None = None  # set if it translates only traffic leaving through this device

    def __repr__(self) -> str:
        return repr_without(self, "text")


class Note(NamedTuple):
    """A remark on a line for the user: that it is not imported, or that `wg` reads it in a surprising way."""

    line: int
    text: str

    def __str__(self) -> str:
        return f"line {self.line}: {self.text}"


@dataclass
class ServerPeer:
    """One peer of a server."""

    public_key: str
    line: int = field(default=0, compare=False)  # where it starts in the file
    name: str = ""  # a valid client name, unique within the file
    label: str | None = None  # the name as written in the file
    allowed_ips: list[Network] = field(default_factory=list)
    preshared_key: str | None = field(default=None, repr=False)
    endpoint: str | None = None
    keepalive: int | None = None
    is_disabled: bool = False
    expires_at: int | None = None  # Unix time in seconds
    has_expired: bool = False  # whether expiry is the only reason that it is disabled
    allow: tuple[str, ...] = ()  # its access list, or none if it is not restricted
    problem: str | None = None  # what is missing from the file, without which the peer cannot be served
    # The host part written in a network, such as 10.8.0.2 in 10.8.0.2/24. It is probably the peer's address.
    written_addresses: list[IPv4Address | IPv6Address] = field(default_factory=list, compare=False)
    # The line number of each setting by name, and of each item in AllowedIPs
    lines: dict[str | Network, int] = field(default_factory=dict, compare=False)
    lost_parts: list[Note] = field(default_factory=list, compare=False)  # invalid values that were skipped
    has_undecodable_comment: bool = False  # whether its name, date or list depends on bytes that are not UTF-8


@dataclass
class Server:
    """One server with its peers. None means that the file does not say."""

    source: str = ""  # the name of the file in messages
    private_key: str | None = field(default=None, repr=False)
    key_file: str | None = None  # where the server loads its private key from, if it is not in the file
    addresses: list[Interface] = field(default_factory=list)  # its own, inside the tunnel
    port: int | None = None
    mtu: int | None = None
    endpoint: str | None = None  # the host that clients send to, possibly with a port
    networks: list[Network] | None = None  # all that its clients reach, besides each other and the DNS servers
    has_nat: bool = False
    nat_device: str | None = None  # the output interface for NAT
    wg_easy_line: int | None = field(default=None, compare=False)  # the first comment that is in wg-easy's format
    # What the parser had to guess, by the [wireguard] key that it affects
    guesses: dict[str, str] = field(default_factory=dict)
    peers: list[ServerPeer] = field(default_factory=list)
    notes: list[Note] = field(default_factory=list)
    commands: list[Command] = field(default_factory=list, repr=False)  # run at startup. They may contain keys.
    stop_commands: list[Command] = field(default_factory=list, repr=False)
    _address_count: int = field(default=0, init=False, repr=False, compare=False)

    def count_addresses(self, line: int, count: int) -> None:
        """Count the addresses on a line before parsing them. Raises LineError if the file has too many."""
        self._address_count += count
        if self._address_count > SERVER_ADDRESSES_MAX:
            raise too_many(line, SERVER_ADDRESSES_MAX, "addresses")

    def note(self, line: int, text: str) -> None:
        """Record a note for the user. Raises LineError if there are too many."""
        if len(self.notes) == SERVER_NOTES_MAX:
            raise too_many(line, SERVER_NOTES_MAX, "settings that need a warning")
        self.notes.append(Note(line, text))
