"""Parses iptables rules, which ufw and Docker use, from the output of `iptables-save`."""

import re
from collections.abc import Iterator, Sequence
from functools import partial
from ipaddress import ip_network

from raftstore.system.firewall.model import (
    Answer,
    Chain,
    FilterRule,
    Packet,
    RuleTable,
    RuleVerdict,
    Test,
    any_of,
    is_between,
    is_device,
    negated,
)
from raftstore.system.ip_stack import TABLES

_PROGRAMS = {4: "iptables", 6: "ip6tables"}
_HOOKS = {"INPUT": "input", "FORWARD": "forward"}
VERDICTS = {
    "ACCEPT": RuleVerdict.ACCEPT,
    "QUEUE": RuleVerdict.ACCEPT,  # A userspace program decides.
    "NFQUEUE": RuleVerdict.ACCEPT,
    "DROP": RuleVerdict.DROP,
    "REJECT": RuleVerdict.DROP,
    "RETURN": RuleVerdict.RETURN,
}
# Only their options match anything.
_PLAIN_MODULES = {"tcp", "udp", "multiport", "iprange", "conntrack", "state", "comment"}
_PROTOCOLS = {"6": "tcp", "17": "udp"}
_WORD = re.compile(r'"(?:\\.|[^"\\])*"|\S+')


def list_command(version: int) -> tuple[str, ...]:
    """Return the command that lists the rules. With `-t filter`, it would load the kernel module for that table."""
    return (f"{_PROGRAMS[version]}-save",)


def parse_tables(version: int, saved: str) -> list[RuleTable]:
    """Return the "filter" table, which may be empty, from the output of `list_command`."""
    found = re.search(r"^\*filter$(.*?)^COMMIT$", saved, re.MULTILINE | re.DOTALL)
    table = parse_table(_PROGRAMS[version], version, "" if found is None else found[1])
    table.has_dnat = re.search(r" -j (DNAT|REDIRECT|NETMAP)\b", saved) is not None
    return [table]


def has_legacy_tables() -> bool:
    """Return whether the kernel has `iptables-legacy` tables, for which it sends no notifications."""
    for name in ("ip_tables_names", "ip6_tables_names"):
        try:
            if (TABLES / name).read_text():
                return True
        except FileNotFoundError:  # Its module is not loaded.
            continue
        except OSError:  # Only root may read the list.
            return True
    return False


def parse_table(program: str, version: int, text: str) -> RuleTable:
    """Return the table that these lines of `iptables-save` describe."""
    table = RuleTable(program, "filter", (version,))
    for line in text.splitlines():
        match _WORD.findall(line):
            case [name, policy, *_] if name.startswith(":"):
                table.chains[name[1:]] = Chain(_HOOKS.get(name[1:], ""), VERDICTS.get(policy, RuleVerdict.ACCEPT))
            case ["-A", name, *words] if rule := parse_rule(words, table):
                table.chains[name].rules.append(rule)
    return table


def parse_rule(words: Sequence[str], table: RuleTable) -> FilterRule | None:
    """Parse a rule from its arguments. Return None if it has no verdict."""
    tests: list[Test] = []
    for is_negated, option, value in options_in(words):
        if option in ("-j", "-g"):
            if value in table.chains:
                return FilterRule(tuple(tests), RuleVerdict.JUMP if option == "-j" else RuleVerdict.GOTO, value, words)
            return FilterRule(tuple(tests), VERDICTS[value], words=words) if value in VERDICTS else None
        test = partial(_matches, option, value)
        tests.append(negated(test) if is_negated else test)
    return None


def options_in(words: Sequence[str]) -> Iterator[tuple[bool, str, str]]:
    """Yield for each option whether it is negated, its name, and the word after it."""
    for before, option, value in zip(["", *words], words, [*words[1:], ""], strict=False):
        if option.startswith("-"):
            yield before == "!", option, value


def _matches(option: str, value: str, packet: Packet) -> Answer:
    match option:
        case "--comment":
            return True
        case "-m" if value in _PLAIN_MODULES:
            return True
        case "-i":
            return is_device(packet.incoming, value, "+")
        case "-o":
            return is_device(packet.outgoing, value, "+")
        case "-p":
            return _PROTOCOLS.get(value, value) == packet.protocol
        case "-s" | "-d" if value.rpartition("/")[2].isdigit():  # A noncontiguous mask has no prefix length.
            is_in = packet.is_from if option == "-s" else packet.is_to
            return is_in(ip_network(value, strict=False))
        case "--src-range" | "--dst-range":
            first, _, last = value.partition("-")
            return is_between(packet.is_from if option == "--src-range" else packet.is_to, first, last or first)
        case "--state" | "--ctstate":
            return any_of(_is_in_state(packet, state) for state in value.split(","))
        case "--dport" | "--dports" if packet.port is not None:
            ranges = [part.split(":") for part in value.split(",")]
            return any(int(ends[0]) <= packet.port <= int(ends[-1]) for ends in ranges)
    return None


def _is_in_state(packet: Packet, state: str) -> Answer:
    if state == "DNAT":
        return packet.is_dnat
    return None if state in ("UNTRACKED", "SNAT") else state == packet.state.upper()
