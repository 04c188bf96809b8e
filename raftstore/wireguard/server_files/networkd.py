"""Parses systemd-networkd's .netdev files. The server's own addresses are in a separate .network file."""

import os
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

from raftstore.wireguard.server_files import values
from raftstore.wireguard.server_files.hiding import shown, shown_value
from raftstore.wireguard.server_files.model import LineError, OtherFileLine, Server
from raftstore.wireguard.server_files.peers import PEER_KEYS, Draft, note_repetition, resolve
from raftstore.wireguard.server_files.sections import Line, Section, guess, numbered, split_sections, title_of
from raftstore.wireguard.server_files.values import Setting

TITLES = ("netdev", "wireguard", "wireguardpeer")
CREDENTIAL = "@"  # A key with this prefix is the name of a systemd credential.

_ROUTING_KEYS = ("FirewallMark", "FwMark", "RouteTable", "RouteMetric")
_DEVICE_KEYS = ("Name", "Kind", "Description", "MTUBytes", "PrivateKey", "PrivateKeyFile", "ListenPort", *_ROUTING_KEYS)
_PEER_KEYS = (*PEER_KEYS, "PublicKeyFile", "PresharedKeyFile", *_ROUTING_KEYS)


def is_netdev(text: str) -> bool:
    """Return whether the text has a section that is specific to systemd-networkd."""
    return any(title_of(line) in TITLES for _, line in numbered(text) if line.startswith("["))


def read_netdev(text: str, drop_ins: Mapping[str, str]) -> Server:
    """Parse the file and its drop-ins, which map file names to contents. Raises LineError."""
    server = Server()
    given: dict[str, int] = {}
    drafts = []
    for section in _sections(text, drop_ins):
        if section.is_disabled:
            server.note(section.line, "this section is commented out, so it is not imported.")
        elif section.title == "wireguardpeer":
            drafts.append(_read_peer(server, section))
        elif section.title in TITLES:
            for setting in section.settings(_DEVICE_KEYS):
                _set(server, given, setting)
        elif section.title != "match":
            question = guess(f"[{section.title}]", ("[NetDev]", "[WireGuard]", "[WireGuardPeer]"))
            raise LineError(section.line, f"unknown section for a WireGuard .netdev file.{question}")
    server.peers = resolve(server, drafts)
    return server


def drop_ins_of(path: Path) -> list[Path]:
    """Return the drop-in files that systemd-networkd reads along with this one, in order."""
    folder = path.with_name(f"{path.name}.d")
    try:
        names = sorted(os.listdir(folder))
    except FileNotFoundError, NotADirectoryError:
        return []
    return [folder / name for name in names if name.endswith(".conf") and not name.startswith(".")]


def _sections(text: str, drop_ins: Mapping[str, str]) -> Iterator[Section]:
    """Yield the sections of a file and of its drop-ins. A section never continues into the next file."""
    yield from split_sections(_logical_lines(text))
    before = text.count("\n") + 2
    for name, more in drop_ins.items():
        yield from split_sections((OtherFileLine(before, number, name), line) for number, line in _logical_lines(more))
        before += more.count("\n") + 2


def _logical_lines(text: str) -> Iterator[Line]:
    """Join lines that end in a backslash, and normalize all comments to start with "#"."""
    pieces: list[str] = []
    first = 0
    for number, line in numbered(text + "\n"):
        if line.startswith(("#", ";")):
            yield number, "#" + line[1:]
            continue
        if not pieces:
            first = number
        pieces.append(line.removesuffix("\\"))
        if not line.endswith("\\"):
            yield first, " ".join(pieces).strip()
            pieces = []


def _set(server: Server, given: dict[str, int], setting: Setting) -> None:
    if setting.name in ("PrivateKey", "ListenPort", "MTUBytes"):
        note_repetition(server, given, setting)
    match setting.name:
        case "Kind" if setting.compact.lower() != "wireguard":
            raise setting.wrong(f"this device is {shown_value(setting.value)}. Use the file of a WireGuard device.")
        case "Kind" | "Name" | "Description":
            pass
        case "MTUBytes":
            server.mtu = values.number(setting, off="")
        case "ListenPort":
            server.port = values.number(setting, off="auto")
        case "PrivateKeyFile":
            server.key_file = shown(setting.value) or None
        case "PrivateKey":
            server.private_key = None if setting.value.startswith(CREDENTIAL) else values.secret_key(setting)
        case _:
            _leave_out(server, setting, _DEVICE_KEYS)


def _read_peer(server: Server, section: Section) -> Draft:
    draft = Draft.of(section)
    for setting in section.settings(_PEER_KEYS):
        name = f"{setting.name}File" if setting.value.startswith(CREDENTIAL) else setting.name
        match name:
            case "PublicKeyFile":
                raise setting.wrong("the key is in another file. Copy this file, and put the key here as PublicKey.")
            case "PresharedKeyFile":
                draft.peer.problem = (
                    f"its preshared key is in another file; set it as PresharedKey on line {setting.line}"
                )
            case "AllowedIPs" if not setting.value:
                draft.peer.allowed_ips.clear()
                draft.peer.written_addresses.clear()
            case "AllowedIPs":
                draft.allow(server, setting, values.words(setting))
            case _ if name in PEER_KEYS:
                draft.set(server, setting)
            case _:
                _leave_out(server, setting, _PEER_KEYS)
    return draft.finished()


def _leave_out(server: Server, setting: Setting, known: Collection[str]) -> None:
    if setting.name in _ROUTING_KEYS:
        replacement = "The gateways do not mark packets, and add their client routes to the main table."
        server.note(setting.line, f"{setting.name} is not imported. {replacement}")
    else:
        server.note(setting.line, f"this key is unknown, and is ignored.{guess(setting.name, known)}")
