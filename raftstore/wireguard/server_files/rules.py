"""Explains what changes for packets once the firewall commands in a server file no longer run.

It recognizes commands by common keywords, and is not a full iptables or nftables parser. That is why it quotes each
rule.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from ipaddress import ip_network

from raftstore.errors import ConfigError
from raftstore.system.shell import shell_command
from raftstore.system.wording import listed
from raftstore.wireguard.clients.access_effects import is_covered
from raftstore.wireguard.server_files.hiding import shown
from raftstore.wireguard.server_files.model import COMMAND_CHARS_MAX, Command, Network, Note, Server
from raftstore.wireguard.server_files.nat import DELETES, adds_source_nat

_FIREWALL = re.compile(r"\b(ip6?tables|nft|ufw|firewall-cmd)\b")
_OTHER_FILE = re.compile(
    r"""\bnft[ ](-f|--file)\b | tables-restore\b
      | ^((\S*/)?(ba)?sh|source|\.)[ ] | ^\S+\.(sh|bash|py)([ ]|$)
      | ^(?!(/usr)?/s?bin/)[.~]?/  # a program that is not part of the system
    """,
    re.VERBOSE,
)
_FORWARDS = re.compile(r"\b(dnat|redirect)\b|--add-forward-port", re.IGNORECASE)
_LOCAL_TARGET_PORT = re.compile(r"(?:\bto(?:-ports?|-destination)?[ =]:?|\btoport=)(\d{1,5})(?![\w.:])")
_DENYING_VERDICT = re.compile(r"\b(drop|reject|deny)\b", re.IGNORECASE)
_DENYING_ROUTE = re.compile(r"\bip .*\b(add|replace)\b.* (blackhole|prohibit|unreachable)\b")
_EFFECTS = {
    _FORWARDS: ("forwards a port. That stops working until you add this rule to each gateway's firewall"),
    re.compile(r"\bTCPMSS\b|\bmaxseg\b"): (
        "clamps the TCP MSS. That stops working until you add this rule to each gateway's firewall"
    ),
    re.compile(r"(?i:\bpostrouting\b).* (-j (RETURN|ACCEPT)|return|accept)\b"): (
        "may exempt packets from NAT. With `masquerade`, the gateways translate those too"
    ),
}
_SECOND_PORT = (
    "gives WireGuard a second port. Translate that port at the router instead. With this rule on each gateway, its "
    'clients lose about 15 seconds at every failover. See "A second port" in the manual'
)
_OTHER_NAT = (
    "does not apply to client traffic leaving the tunnel, so `masquerade` does not replace it. That NAT stops until "
    "you add this rule to each gateway's firewall"
)
_WG_EASY_FIREWALL = (
    "wg-easy 15 keeps its per-client firewall in its database, not in this file. If you use it, restricted clients "
    "reach all of `networks` until you give them their lists with `raftstore wireguard set --allow`."
)
_FIXED_SOURCE = re.compile(r"(?:--to-source|--to|\bsnat(?: ip6?)? to)[ =]([0-9A-Fa-f.:-]{2,91})")
_SOME_PACKETS = re.compile(r" (-d|--destination|--dst|daddr|-p|--protocol|[sd]port|--mark|mark|--match-set) |! -[so] ")
_SOURCE = re.compile(r" (?:-s|--source|--src|saddr) ([0-9A-Fa-f.:/,]{2,400})")
_ONLY_VERSION = {4: re.compile(r"\biptables\b|\bnft\b.* ip |--add-masquerade"), 6: re.compile(r"\bip6(tables)?\b")}


def refuse_restrictions(server: Server) -> None:
    """Raise ConfigError if the server denies packets that the gateways would allow, or may do so."""
    if notes := list(_restrictions(server)):
        problem = "replacing this server may lift restrictions of its clients, so nothing was changed"
        remedy = "Once the gateways have these rules, or if they need none, add --rules-moved."
        raise ConfigError("\n  ".join([f"{server.source}: {problem}.", *map(str, notes), remedy]))


def refuse_wider_networks(server: Server, enforced: Iterable[Network]) -> None:
    """Raise ConfigError if gateways that let clients reach these networks allow more than an exported server."""
    if server.networks is None:
        return
    if wider := listed(str(network) for network in enforced if not is_covered(network, server.networks)):
        problem = f"this server keeps its clients from reaching all of {wider}, but the gateways do not"
        narrowing = shell_command("raftstore wireguard client-settings --network", ",".join(map(str, server.networks)))
        remedy = f"`{narrowing}` blocks the rest for all clients. If they may reach it, add --rules-moved."
        raise ConfigError(f"{server.source}: {problem}, so nothing was changed. {remedy}")


def _restrictions(server: Server) -> Iterator[Note]:
    if server.wg_easy_line is not None:
        yield Note(server.wg_easy_line, _WG_EASY_FIREWALL)
    for command in server.commands:
        if effect := _restriction(command.text):
            yield Note(command.line, f"`{shown(command.text)}` {effect}.")


def _restriction(text: str) -> str | None:
    if len(text) > COMMAND_CHARS_MAX:
        return "is too long to analyze. If it denies or forwards packets, add its rules to each gateway"
    if _OTHER_FILE.search(text):
        return "runs another file. Check it for rules that deny or forward packets, and add them to each gateway"
    is_rule = _FIREWALL.search(text) or text.startswith("policy ")  # The semicolons of nftables split a command.
    is_denying_rule = is_rule and _DENYING_VERDICT.search(text) and not DELETES.search(text)
    if is_denying_rule or _DENYING_ROUTE.search(text):
        return "denies packets. The gateways will allow them until you add this rule to each gateway's firewall"
    return None


def changes_for_packets(server: Server) -> Iterator[Note]:
    """Yield a note for each rule that denies or forwards something, and for traffic that is newly translated."""
    yield from _restrictions(server)
    for command in server.commands:
        if not _restriction(command.text) and (effect := _effect(command, server.port)):
            yield Note(command.line, f"`{shown(command.text)}` {effect}.")
    if nat_rules := [
        command for command in server.commands if command.is_nat and len(command.text) <= COMMAND_CHARS_MAX
    ]:
        yield from _untranslated_clients(server, nat_rules)


def newly_translated_interfaces(server: Server, interfaces: Iterable[str]) -> Iterator[Note]:
    """Yield a note if `masquerade` translates traffic on one of these interfaces, and the server's NAT did not."""
    rules = [command for command in server.commands if command.is_nat]
    patterns = [(rule.nat_device or "*").replace("+", "*") for rule in rules]
    others = [
        interface
        for interface in dict.fromkeys(interfaces)
        if not any(fnmatchcase(interface, each) for each in patterns)
    ]
    if rules and others:
        effect = "`masquerade` translates it, so hosts there see a gateway's address instead of the clients'"
        yield Note(
            rules[0].line, f"the server's NAT does not cover traffic leaving through {' and '.join(others)}. {effect}."
        )


def _effect(command: Command, port: int | None) -> str | None:
    text = command.text
    if not _FIREWALL.search(text) or DELETES.search(text):
        return None
    if not command.is_nat:
        if adds_source_nat(text):
            return _OTHER_NAT
        if _FORWARDS.search(text) and str(port) in _LOCAL_TARGET_PORT.findall(text):
            return _SECOND_PORT
        return next((effect for sign, effect in _EFFECTS.items() if sign.search(text)), None)
    effects = []
    if source := _FIXED_SOURCE.search(text):
        advice = "Other systems may have that address in their access lists"
        effects.append(f"translates clients to {source[1]}, but `masquerade` uses a gateway address. {advice}")
    if _SOME_PACKETS.search(text):
        effects.append("translates only some packets. `masquerade` translates all of them, including those to the LAN")
    return ". It also ".join(effects) or None


def _untranslated_clients(server: Server, rules: Sequence[Command]) -> Iterator[Note]:
    """Yield a note for each IP version in which the rules do not cover some client addresses."""
    for version in (4, 6):
        sources = {source for rule in rules for source in _sources(rule, version)}
        lengths = {source.prefixlen for source in sources}
        allowed = (each for peer in server.peers for each in peer.allowed_ips if each.version == version)
        spared = [
            str(network)
            for network in allowed
            if not any(network.supernet(new_prefix=n) in sources for n in lengths if n <= network.prefixlen)
        ]
        if spared:
            whose = ", ".join(spared) if sources else f"IPv{version}"
            effect = "`masquerade` translates them, so other hosts see a gateway's address instead of those clients'"
            yield Note(rules[0].line, f"the server's NAT does not cover packets from {whose}. {effect}.")


def _sources(rule: Command, version: int) -> list[Network]:
    """Return the sources of one IP version that a NAT rule translates. An unparsable source counts as all."""
    versions = [each for each, sign in _ONLY_VERSION.items() if sign.search(rule.text)] or [4, 6]
    everything = [ip_network("0.0.0.0/0" if version == 4 else "::/0")] if version in versions else []
    if (source := _SOURCE.search(rule.text)) is None:
        return everything
    try:
        networks = [ip_network(text, strict=False) for text in source[1].split(",")]
    except ValueError:
        return everything
    return [network for network in networks if network.version == version]
