"""Reads what a hook says about the instances of its VPN, and what a connect script says about a login.

Both name places and credentials in the same words, which "Rules of hooks" in the manual lists. A *credential* is any
text by which a VPN can deny a client, such as "name alice". The node only compares credentials, so it keeps their
digests.
"""

import hashlib
import socket
from dataclasses import dataclass, field
from typing import NamedTuple

DENIALS_MAX = 50_000  # Of one instance of a hook's VPN. Further ones hold only at their own gateway, which warns.
WARNINGS_MAX = 4  # Of one instance. The status shows no further ones.
DIGEST_BYTES = 8
SHOWN_CHARS_MAX = 96  # The name of an instance or of a file is cut to its last characters, to fit a table entry.
CONFIGURATION = ""  # stands for all files of an instance, if the hook cannot even tell which they are


class Port(NamedTuple):
    """A port at which an instance listens."""

    number: int
    protocol: str

    def __str__(self) -> str:
        return f"{self.number}/{self.protocol}"


type Place = str | Port  # A string is the name of a tunnel device.


@dataclass(slots=True)
class Instance:
    """One running server of the VPN."""

    places: set[Place] = field(default_factory=set)
    denials: dict[str, set[bytes]] = field(default_factory=dict)  # the digests of credentials, by file
    unreadable: set[str] = field(default_factory=set)  # the files that may have more denials
    is_cut_off: bool = False  # whether it has more than DENIALS_MAX
    why_unsafe: str | None = None
    warnings: list[str] = field(default_factory=list)


class Login(NamedTuple):
    """One attempt to connect."""

    instance: str  # or "" if its script has not said
    places: frozenset[Place]  # all places of that instance
    credentials: frozenset[bytes]


def parse_instances(output: bytes) -> dict[str, Instance]:
    """Read what a hook's `instances` has printed. Raises ValueError unless all of it is there, and well formed."""
    *lines, last = (line.strip() for line in output.rstrip().decode(errors="replace").split("\n"))
    if last != "end":
        raise ValueError("its last line is not `end`, so it may be cut off")
    instances: dict[str, Instance] = {}
    instance: Instance | None = None
    file, room = "its files", 0
    for number, line in enumerate(lines, 1):
        word, _, text = line.partition(" ")
        if word == "instance" and text:
            instance = instances.setdefault(_label(text), Instance())
            file, room = "its files", DENIALS_MAX
        elif not line:
            continue
        elif instance is None:
            raise ValueError(f"line {number} comes before the first `instance NAME`")
        elif word == "deny" and text:
            room -= 1
            instance.is_cut_off = room < 0
            if not instance.is_cut_off:
                instance.denials.setdefault(file, set()).add(digest(text))
        elif word == "file" and text:
            file = _label(text)
        elif word == "unreadable":
            instance.unreadable.add(_label(text))
        elif word == "unsafe" and text:
            instance.why_unsafe = "".join(filter(str.isprintable, text))
        elif word == "warn" and text:
            if len(instance.warnings) < WARNINGS_MAX:
                instance.warnings.append("".join(filter(str.isprintable, text)))
        elif word in ("device", "port") and text:
            instance.places.add(_place(word, text))
        else:
            raise ValueError(f"line {number} is not understood: {line[:SHOWN_CHARS_MAX]!r}")
    return instances


def parse_login(session_id: str, description: str) -> Login:
    """Read a connect script's description of a login. Raises ValueError for a port that is malformed.

    Unknown words are ignored, because the script may be from a later release.
    """
    instance = ""
    places: set[Place] = set()
    credentials = {digest(f"name {session_id}")}
    for fact in description.split("\t"):
        match fact.strip().split(" ", 1):
            case ["instance", name]:
                instance = _label(name)
            case ["device" | "port" as word, text]:
                places.add(_place(word, text))
            case ["credential", text]:
                credentials.add(digest(text))
    return Login(instance, frozenset(places), frozenset(credentials))


def digest(credential: str) -> bytes:
    """Return the form in which a credential is stored and compared."""
    return hashlib.sha256(credential.encode(errors="replace")).digest()[:DIGEST_BYTES]


def _label(text: str) -> str:
    return "".join(filter(str.isprintable, text))[-SHOWN_CHARS_MAX:]


def _place(word: str, text: str) -> Place:
    if word == "device":
        return text
    port, _, protocol = text.partition("/")
    try:
        number = int(port) if port.isdecimal() else socket.getservbyname(port, protocol)
    except OSError:
        number = 0
    if protocol not in ("udp", "tcp") or not 0 < number < 1 << 16:
        raise ValueError(f"{text!r} is not a port, such as 1194/udp")
    return Port(number, protocol)
