"""Parses wg0.json, which is also wg-easy's backup format. The clients' private keys in it are never used."""

import json
import re
import time
from ipaddress import ip_interface
from typing import Any

from raftstore.system.text_files import character_name
from raftstore.wireguard.server_files import values
from raftstore.wireguard.server_files.dates import DATE_ADVICE, read_date
from raftstore.wireguard.server_files.hiding import shown
from raftstore.wireguard.server_files.model import SERVER_SECTIONS_MAX, LineError, Server, ServerPeer, too_many
from raftstore.wireguard.server_files.peer_names import as_label
from raftstore.wireguard.server_files.peers import Draft, resolve
from raftstore.wireguard.server_files.values import Setting

PREFIX_LENGTH = 24  # wg-easy uses this for the server's address, and does not store it.
JSON_DEPTH_MAX = 16  # More deeply nested JSON is rejected. wg-easy needs 3 levels.

_TAKEN = ("name", "address", "publicKey", "preSharedKey", "enabled", "expiredAt")
_UNIMPORTANT = ("id", "privateKey", "createdAt", "updatedAt", "oneTimeLink", "oneTimeLinkExpiresAt")
_TOKEN = re.compile(r'"[^"]*"|[{}\[\]:\n]')
_TOO_DEEP = f"this JSON is nested more than {JSON_DEPTH_MAX} levels deep. Is it from wg-easy?"

_Path = tuple[str, ...]


def read_wg_easy(text: str) -> Server:
    """Parse the file. Raises LineError if it is not JSON, or not from wg-easy."""
    document = _parse(text)
    lines = _lines_of_keys(text)
    if not isinstance(document.get("server"), dict) or not isinstance(document.get("clients"), dict):
        raise LineError(None, 'this JSON lacks "server" or "clients". Use wg0.json or wg0.conf from wg-easy.')
    if len(document["clients"]) > SERVER_SECTIONS_MAX:
        raise too_many(None, SERVER_SECTIONS_MAX, "clients")
    own = _Object(document["server"], ("server",), lines)
    server = Server(private_key=values.secret_key(own.setting("privateKey")))
    setting = own.setting("address")
    address = values.address(setting, setting.compact)
    is_bare = address.version == 4 and "/" not in setting.value
    server.addresses = [ip_interface((address.ip, PREFIX_LENGTH)) if is_bare else address]
    if is_bare:
        advice = "If that is wrong, pass --clients."
        server.guesses["clients"] = (
            f"wg-easy does not store the range, so {server.addresses[0].network} is assumed. {advice}"
        )
    server.has_nat = True
    advice = "If WG_POST_UP overrides those rules, review it, and consider --no-masquerade."
    server.guesses["masquerade"] = f"wg-easy does not store firewall rules, so its default NAT is assumed. {advice}"
    clients = [_Object(fields, ("clients", key), lines) for key, fields in document["clients"].items()]
    server.peers = resolve(server, [_read_client(server, client) for client in clients])
    return server


class _Object:
    """A JSON object that records the line numbers of its fields."""

    def __init__(self, fields: object, path: _Path, lines: dict[_Path, int]) -> None:
        self.line = lines[path]
        if not isinstance(fields, dict):
            raise LineError(self.line, "this client is not a JSON object.")
        self.fields: dict[str, Any] = fields
        self._path = path
        self._lines = lines

    def line_of(self, name: str) -> int:
        return self._lines.get((*self._path, name), self.line)

    def setting(self, name: str) -> Setting:
        value = self.fields.get(name)
        if not isinstance(value, str):
            raise LineError(self.line_of(name), f"{name}: it is {'missing' if value is None else 'not a string'}.")
        return Setting(self.line_of(name), name, value)


def _read_client(server: Server, client: _Object) -> Draft:
    is_enabled = client.fields.get("enabled")
    if not isinstance(is_enabled, bool):
        raise LineError(client.line_of("enabled"), "enabled: it must be true or false.")
    draft = Draft(ServerPeer(values.key(client.setting("publicKey")), client.line, is_disabled=not is_enabled))
    if client.fields.get("name"):
        draft.peer.label = as_label(client.setting("name").value.strip())
    if client.fields.get("preSharedKey"):
        draft.set(server, client.setting("preSharedKey")._replace(name="PresharedKey"))
    if client.fields.get("expiredAt"):
        _read_expiry(draft.peer, client.setting("expiredAt"))
    address = client.setting("address")
    draft.allow(server, address, values.words(address))
    for name, value in client.fields.items():
        if value and name not in _TAKEN + _UNIMPORTANT:
            server.note(client.line_of(name), f"{shown(name)} is not imported.")
    return draft


def _read_expiry(peer: ServerPeer, setting: Setting) -> None:
    """wg-easy disables a client when it expires, and does not record that this was the reason."""
    peer.expires_at = read_date(setting.value)
    if peer.expires_at is None:
        raise LineError(setting.line, f"{setting.name}: this is not a date; {DATE_ADVICE}.")
    peer.has_expired = peer.is_disabled and peer.expires_at <= time.time()


def _parse(text: str) -> dict[str, Any]:
    try:
        document: dict[str, Any] = json.loads(text)
    except json.JSONDecodeError as problem:
        found = text[problem.pos : problem.pos + 1]
        hint = "" if found.isascii() else f" The character there is {character_name(found)}."
        cause = f"invalid JSON: {problem.msg} (column {problem.colno}).{hint}"
        raise LineError(problem.lineno, cause) from None
    except RecursionError:
        raise LineError(None, _TOO_DEEP) from None
    except ValueError:
        raise LineError(None, "this JSON has a number with thousands of digits. Is it from wg-easy?") from None
    return document


def _lines_of_keys(text: str) -> dict[_Path, int]:
    """Return the line of each key in valid JSON, down to the client fields. The json module does not report them.

    Raises LineError on a duplicate key, because json keeps only the last one, and a client would be lost.
    """
    lines: dict[_Path, int] = {}
    path: list[str] = []
    brackets: list[str] = []
    line = 1
    last_text = slice(0)
    without_escapes = text.replace("\\\\", "__").replace('\\"', "__")  # A regex for them would use a lot of memory.
    for token in _TOKEN.finditer(without_escapes):
        match token[0]:
            case "\n":
                line += 1
            case "{" | "[":
                path.append("")
                brackets.append(token[0])
                if len(brackets) > JSON_DEPTH_MAX:
                    raise LineError(line, _TOO_DEEP)
            case "}" | "]":
                path.pop()
                brackets.pop()
            case ":" if len(path) <= len(("clients", "id", "field")) and "[" not in brackets:
                path[-1] = json.loads(text[last_text])
                if earlier := lines.get(tuple(path)):
                    raise LineError(line, f"{shown(path[-1])} is also set on line {earlier}. Keep one of them.")
                lines[tuple(path)] = line
            case _:
                last_text = slice(*token.span())
    return lines
