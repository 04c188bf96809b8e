"""Tells what the commands in PostUp and its like are for, and what replaces them. It never runs one."""

from __future__ import annotations

import re

from raftstore.wireguard.server_files.hiding import shown
from raftstore.wireguard.server_files.model import Server
from raftstore.wireguard.server_files.values import Setting

HOOKS = ("PreUp", "PostUp", "PreDown", "PostDown")
COMMAND_CHARS_MAX = 2_000  # Only so much of one command is looked at.

_BETWEEN_COMMANDS = re.compile(r";|&&|\|\|")
_NAT = re.compile(
    r"(-j|--jump) (MASQUERADE|SNAT)\b|\bnft\b.*\b(masquerade|snat)\b|\brule\b.* masquerade|--add-masquerade"
)
_DELETES = re.compile(r" (-D|--delete|delete) ")
_WAY_OUT = re.compile(r"""(?<!! )(?:-o|--out-interface|\boifname|\boif) [\\"']*([^\s\\"']+)""")
_DEVICE = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,14}")
_TUNNEL = re.compile(r"%i|wg\d*")
_KEY_FILE = re.compile(r"\bwg set .*\bprivate-key (/[\w%./-]+)")
_PRESHARED_KEY = re.compile(r"\bpeer (\S+)(?:(?! peer ).)* preshared-key ")

_FOR_NAT = "`masquerade = true` in [wireguard] replaces its NAT, and `raftstore init --from` sets that."
_FOR_OTHERS = "If the gateways need it, put it into ExecStartPost= of their systemd unit."
_REPLACEMENTS = {
    re.compile(r"\bprivate-key\b"): "The gateways read the private key from server.key.",
    re.compile(r"\bpreshared-key\b"): "Write each preshared key into the section of its peer.",
    re.compile(r"ip_forward|[./]forwarding\b"): "The gateways switch forwarding on by themselves.",
    re.compile(r"proxy_arp|proxy_ndp|\bneigh\w* \w+ proxy\b"): "The gateways answer ARP and NDP for their clients.",
    re.compile(r"\b(ip6?tables|nft|ufw|firewall-cmd)\b"): (
        "Put firewall rules into the firewall of each gateway, and check them with `raftstore doctor`."
    ),
    re.compile(r"\bip (-[46] )?route\b"): "The gateways route the AllowedIPs of their clients by themselves.",
}


def read_hook(server: Server, setting: Setting) -> None:
    """Note that this line is not taken over, and learn from it what `init` needs."""
    if not setting.value:
        return
    if setting.name.endswith("Down"):
        advice = ["The gateways remove what they have set up by themselves."]
    else:
        advice = [_replacement(server, command) for command in _commands(setting)]
    text = f"{setting.name} is not taken over, and was not run: `{shown(setting.value)}`."
    server.note(setting.line, " ".join([text, *dict.fromkeys(advice)]))


def peers_with_loaded_keys(setting: Setting) -> list[str]:
    """Return the public keys of the peers that get their preshared keys from this line."""
    return [key.strip("\"'") for command in _commands(setting) for key in _PRESHARED_KEY.findall(command)]


def _commands(setting: Setting) -> list[str]:
    commands = (" ".join(command.split()) for command in dict.fromkeys(_BETWEEN_COMMANDS.split(setting.value)))
    return [command[:COMMAND_CHARS_MAX] for command in commands if any(map(str.isalnum, command))]


def _replacement(server: Server, command: str) -> str:
    if key_file := _KEY_FILE.search(command):
        server.key_file = shown(key_file[1])
    if _NAT.search(command) and not _DELETES.search(command):
        way_out = _WAY_OUT.search(command)
        device = way_out[1] if way_out else ""
        if not _TUNNEL.fullmatch(device):  # NAT into the tunnel is another thing than `masquerade`.
            server.has_nat = True
            if server.nat_device is None and _DEVICE.fullmatch(device):
                server.nat_device = device
            return _FOR_NAT
    return next((advice for sign, advice in _REPLACEMENTS.items() if sign.search(command)), _FOR_OTHERS)
