"""Parses `wg-quick` files, and so also the format of `wg setconf` and `wg showconf`.

It works out what the commands in PostUp and the other hooks are for, and what replaces them. It never runs them.
"""

import re
from collections.abc import Collection

from raftstore.wireguard.server_files import values
from raftstore.wireguard.server_files.hiding import holds_key, shown, shown_value
from raftstore.wireguard.server_files.model import COMMAND_CHARS_MAX, Command, LineError, Server
from raftstore.wireguard.server_files.nat import Tunnel, adds_source_nat, output_interface
from raftstore.wireguard.server_files.peers import PEER_KEYS, Draft, note_repetition, resolve
from raftstore.wireguard.server_files.restrictions import read_lists_in_prose, without_own_limits
from raftstore.wireguard.server_files.sections import Line, Section, guess, numbered, split_sections, title_of
from raftstore.wireguard.server_files.values import Setting

HOOKS = ("PreUp", "PostUp", "PreDown", "PostDown")
INTERFACE_KEYS = ("PrivateKey", "ListenPort", "FwMark", "Address", "MTU", "DNS", "Table", "SaveConfig", *HOOKS)
ANDROID_KEYS = ("ExcludedApplications", "IncludedApplications")  # The app writes them into [Interface].

_ENDPOINT = re.compile(r"#\s*ENDPOINT\s+([\w.:\[\]-]{1,260})", re.ASCII)  # as written by Nyr/wireguard-install
_WG_EASY_CLIENT = re.compile(r"# Client: .* \([0-9a-f-]{1,36}\)")
_NOT_TAKEN_OVER = {  # the values that mean the default, and the advice for any other value
    "FwMark": (("0", "off"), "The gateways do not mark packets, so rules that test this mark will not match."),
    "Table": (("", "auto", "main"), "The gateways add their client routes to the main table."),
    "DNS": (("",), "It sets the server's own resolver. `dns` in [wireguard] sets the servers for new clients."),
    "SaveConfig": (("false",), "The cluster saves every change immediately."),
}


_BETWEEN_COMMANDS = re.compile(r"(?<!\\);|&&|\|\|")
_DEVICE = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,14}")
_WORDS = re.compile(r"(?:[A-Z][a-z]{2,11}){1,4}")  # matches names such as ListenPort, but not fragments of a key
_AMNEZIA_KEY = re.compile(r"Jc|Jmin|Jmax|[SH][1-4]|I[1-5]", re.IGNORECASE)
_OWN_PROXY_HOOK = re.compile(r"printf 'neigh \w+ proxy %s dev \S+' [0-9a-f:. ]+\| ip -force -batch - \|\| true")
_KEY_FILE = re.compile(r"\bwg set .*\bprivate-key (/[\w%./-]+)")
_PRESHARED_KEY = re.compile(r"\bpeer (\S+)(?= )(?:(?!\bpeer ).)* preshared-key ")

_FOR_NAT = "`masquerade = true` in [wireguard] replaces its NAT, and `raftstore init --from` sets that."
_FOR_OTHERS = "If the gateways need it, add it as ExecStartPost= to their systemd unit."
_REPLACEMENTS = {
    re.compile(r"\bprivate-key\b"): "The gateways read the private key from server.key.",
    re.compile(r"\bpreshared-key\b"): "Put each preshared key in its peer's section.",
    re.compile(r"ip_forward|[./](forwarding|accept_ra)\b"): "The gateways enable forwarding automatically.",
    re.compile(r"proxy_arp|proxy_ndp|\bneigh\w* \w+ proxy\b"): "The gateways answer ARP and NDP for their clients.",
    re.compile(r"\b(ip6?tables|nft|ufw|firewall-cmd)\b"): (
        "Add firewall rules to each gateway's own firewall, and check them with `raftstore doctor`."
    ),
    re.compile(r"\bip (-[46] )?route\b"): "The gateways route their clients' AllowedIPs automatically.",
}


def read_wg_quick(text: str, device: str | None = None) -> Server:
    """Parse a server file. Raises LineError where `wg-quick up` would fail, and for a client file.

    `device` is the file name without its extension, which `wg-quick` uses as the device name.
    """
    reader = _read(text)
    server = reader.finish(device)
    if setting := reader.android_setting:
        raise setting.wrong("only the Android app uses this key, so this is a client file. Use the server's file.")
    if reader.is_of_a_client():
        raise LineError(
            server.peers[0].line,
            "this looks like a client file, because its only peer is a server that it dials. Use the "
            "server's file, such as /etc/wireguard/wg0.conf on the server.",
        )
    return server


def read_any_wg_quick(text: str) -> Server:
    """Like `read_wg_quick`, but also accept a client file."""
    return _read(text).finish()


def _read(text: str) -> _WgQuickReader:
    reader = _WgQuickReader()
    reader.read_comments(text)
    sections = split_sections(numbered(text))
    if not sections:
        raise LineError(None, "the file has neither [Interface] nor [Peer]. Use a WireGuard configuration file.")
    for section in sections:
        reader.read_section(section)
    return reader


class _WgQuickReader:
    def __init__(self) -> None:
        self._server = Server()
        self._drafts: list[Draft] = []
        self._given: dict[str, int] = {}  # the line number of each setting in [Interface]
        self._loaded_keys: dict[str, int] = {}  # the line that loads a peer's preshared key, by public key
        self._hooks: list[Setting] = []
        self._comments: list[Line] = []
        self.android_setting: Setting | None = None

    def read_comments(self, text: str) -> None:
        self._comments = [(number, line) for number, line in numbered(text) if line.startswith("#")]
        for number, line in self._comments:
            if (endpoint := _ENDPOINT.fullmatch(line)) and not holds_key(line):
                self._server.endpoint = endpoint[1]
            elif title_of(line.lstrip("#")) == "peer":
                self._server.note(number, "this peer is commented out, so it is not imported.")
            elif self._server.wg_easy_line is None and _WG_EASY_CLIENT.fullmatch(line):
                self._server.wg_easy_line = number

    def read_section(self, section: Section) -> None:
        if section.is_commented_out:
            self._read_commented_out(section)
        elif section.title == "peer":
            self._read_peer(section)
        elif section.title == "interface":
            for setting in section.settings(INTERFACE_KEYS + ANDROID_KEYS + PEER_KEYS):
                self._set(setting)
        else:
            question = guess(f"[{section.title}]", ("[Interface]", "[Peer]"))
            raise LineError(section.line, f"unknown section.{question}")

    def finish(self, device: str | None = None) -> Server:
        server = self._server
        server.peers = resolve(server, self._drafts)
        read_lists_in_prose(server, self._comments)
        self._read_hooks(Tunnel(server, device))
        for peer in server.peers:
            if line := self._loaded_keys.get(peer.public_key):
                peer.problem = f"line {line} loads its preshared key; set it as PresharedKey, and remove that command"
        if dialled := next((peer for peer in server.peers if peer.endpoint), None):
            text = "an Endpoint may just be where a client was last seen. Remove any that gateways should not dial."
            if "SaveConfig" in self._given:
                server.note(self._given["SaveConfig"], f"with SaveConfig, {text}")
            elif server.port and not server.addresses:
                server.note(dialled.line, f"if this file came from `wg showconf`, {text}")
        return server

    def _read_hooks(self, tunnel: Tunnel) -> None:
        """Hooks are read last, because the direction of a NAT rule depends on the peers' addresses."""
        with_proxy = set()
        for setting in without_own_limits(self._server, self._comments, self._hooks):
            if _OWN_PROXY_HOOK.fullmatch(setting.value):  # An export has thousands, and one warning is enough.
                if setting.name in with_proxy:
                    continue
                with_proxy.add(setting.name)
            _read_hook(self._server, setting, tunnel)

    def is_of_a_client(self) -> bool:
        """Return whether the file looks like a client's.

        Some generators give clients a ListenPort too. Those have a full tunnel and a DNS server.
        """
        server = self._server
        if len(server.peers) != 1 or not server.peers[0].endpoint or not self._given:
            return False
        networks = server.peers[0].allowed_ips
        has_dns = "DNS" in self._given
        if server.port is None:
            return has_dns or any(network.num_addresses > 1 for network in networks)
        return has_dns and any(network.prefixlen == 0 for network in networks)

    def _set(self, setting: Setting) -> None:
        server = self._server
        if setting.name in ("PrivateKey", "ListenPort", "MTU"):
            note_repetition(server, self._given, setting)
        match setting.name:
            case "PrivateKey":
                server.private_key = values.secret_key(setting)
            case "ListenPort":
                server.port = values.number(setting)
            case "MTU":
                server.mtu = values.number(setting, off="")
            case "Address":
                words = values.words(setting)
                server.count_addresses(setting.line, len(words))
                server.addresses += [values.address(setting, word) for word in words]
            case name if name in HOOKS:
                self._hooks.append(setting)
                self._loaded_keys |= dict.fromkeys(peers_with_loaded_keys(setting), setting.line)
            case name if name in _NOT_TAKEN_OVER:
                self._leave_out(setting)
            case name if name in ANDROID_KEYS:
                self.android_setting = setting
            case name if name in PEER_KEYS:
                raise setting.wrong("this belongs to a peer. Is a [Peer] line missing above it?")
            case name if _AMNEZIA_KEY.fullmatch(name):
                raise setting.wrong("this is a file of AmneziaWG, whose clients cannot connect to plain WireGuard.")
            case _:
                raise _unknown_key("[Interface]", setting, INTERFACE_KEYS)

    def _leave_out(self, setting: Setting) -> None:
        value = setting.compact.lower()
        if setting.name == "SaveConfig" and value not in ("true", "false"):
            raise setting.wrong(f"{shown_value(setting.value)} is neither true nor false.")
        if setting.name == "FwMark" and not re.fullmatch(r"off|[0-9]{1,10}|0x[0-9a-f]{1,8}", value):
            raise setting.wrong(f"{shown_value(setting.value)} is neither a number nor off.")
        defaults, replacement = _NOT_TAKEN_OVER[setting.name]
        if value not in defaults and setting.name not in self._given:
            self._given[setting.name] = setting.line
            self._server.note(setting.line, f"{setting.name} is not imported. {replacement}")

    def _read_commented_out(self, section: Section) -> None:
        """To `wg` these lines are comments, so a mistake in them does not invalidate the file."""
        try:
            if section.title == "peer":
                self._read_peer(section)
        except LineError as problem:
            kind = "disabled" if section.is_disabled else "restricted"
            self._server.note(section.line, f"this {kind} peer is left out, because of {problem}")

    def _read_peer(self, section: Section) -> None:
        draft = Draft.of(section)
        for setting in section.settings(PEER_KEYS + INTERFACE_KEYS):
            if setting.name == "AllowedIPs":
                items = setting.compact.split(",") if setting.compact else []
                draft.allow(self._server, setting, [item.removeprefix("+") for item in items])
            elif setting.name in PEER_KEYS:
                draft.set(self._server, setting)
            elif setting.name in INTERFACE_KEYS:
                raise setting.wrong("this belongs in [Interface], not in [Peer].")
            else:
                raise _unknown_key("[Peer]", setting, PEER_KEYS)
        self._drafts.append(draft.finished())


def _unknown_key(heading: str, setting: Setting, known: Collection[str]) -> LineError:
    """Show the name only if it looks like words, because the text before a "=" may be the end of a private key."""
    name = f": {setting.name}" if setting.value and _WORDS.fullmatch(setting.name) else ""
    return LineError(setting.line, f"unknown key in {heading}{name}.{guess(setting.name, known)}")


def _read_hook(server: Server, setting: Setting, tunnel: Tunnel) -> None:
    """Note that this line is not imported, and extract what `init` needs from it."""
    if not setting.value:
        return
    if setting.name.endswith("Down"):
        server.stop_commands += [Command(setting.line, text) for text in _commands(setting)]
        advice = ["The gateways clean up after themselves."]
    else:
        replaced = {
            command: _replacement(server, command[:COMMAND_CHARS_MAX], tunnel) for command in _commands(setting)
        }
        server.commands += [
            Command(setting.line, text, True, output_interface(text))
            if how is _FOR_NAT
            else Command(setting.line, text)
            for text, how in replaced.items()
        ]
        advice = list(replaced.values())
    text = f"{setting.name} is not imported, and was not run: `{shown(setting.value)}`."
    server.note(setting.line, " ".join([text, *dict.fromkeys(advice)]))


def peers_with_loaded_keys(setting: Setting) -> list[str]:
    """Return the public keys of the peers that get their preshared keys from this line."""
    return [key.strip("\"'") for command in _commands(setting) for key in _PRESHARED_KEY.findall(command)]


def _commands(setting: Setting) -> list[str]:
    commands = (" ".join(command.split()) for command in dict.fromkeys(_BETWEEN_COMMANDS.split(setting.value)))
    return [command for command in commands if any(map(str.isalnum, command))]


def _replacement(server: Server, command: str, tunnel: Tunnel) -> str:
    if key_file := _KEY_FILE.search(command):
        server.key_file = shown(key_file[1])
    if adds_source_nat(command) and tunnel.is_left_through(command):
        server.has_nat = True
        if server.nat_device is None and _DEVICE.fullmatch(device := output_interface(command) or ""):
            server.nat_device = device
        return _FOR_NAT
    return next((advice for sign, advice in _REPLACEMENTS.items() if sign.search(command)), _FOR_OTHERS)
