"""Predicts the firewall once a plain WireGuard server is gone. The server's commands are parsed, never run.

Rules that it deletes when it stops disappear immediately. Rules that it only adds disappear at the next boot.
"""

import re
import shlex
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from ipaddress import ip_network
from itertools import product
from typing import NamedTuple

from raftstore.system.firewall.iptables import VERDICTS, options_in, parse_rule
from raftstore.system.firewall.model import RuleTable

_WITHOUT_RULES = {"echo", "exit", "ip", "logger", "resolvconf", "resolvectl", "sleep", "sysctl", "tc", "true", "wg"}
_IPTABLES = re.compile(r"(ip6?tables)(-nft|-legacy)?")
_NFT_TWINS = {"iptables": "ip filter", "ip6tables": "ip6 filter"}  # as `nft` lists the tables of iptables-nft
_NFT_FAMILIES = ("ip", "ip6", "inet", "arp", "bridge", "netdev")
_REDIRECTION = re.compile(r" [0-9&]?>[>&]? ?\S+")
_SHORT_OPTIONS = {
    "--append": "-A",
    "--check": "-C",
    "--delete": "-D",
    "--delete-chain": "-X",
    "--destination": "-d",
    "--destination-port": "--dport",
    "--dst": "-d",
    "--flush": "-F",
    "--in-interface": "-i",
    "--insert": "-I",
    "--jump": "-j",
    "--match": "-m",
    "--new-chain": "-N",
    "--out-interface": "-o",
    "--policy": "-P",
    "--protocol": "-p",
    "--source": "-s",
    "--src": "-s",
    "--table": "-t",
    "--wait": "-w",
}
_ACTIONS = ("-A", "-C", "-D", "-F", "-I", "-N", "-P", "-X")
_NO_PART_OF_THE_RULE = {"-m", "-t", "-w", "--reject-with", *_ACTIONS}  # or what `iptables-save` may add to it
_UFW_OPTIONS = {"in": "-i", "out": "-o", "from": "-s", "to": "-d", "port": "--dport", "proto": "-p"}


class _Rule(NamedTuple):
    """An iptables rule, normalized so that a command and the output of `iptables-save` compare equal."""

    program: str
    chain: str
    options: frozenset[tuple[bool, str, frozenset[str]]]


class Forecast:
    """The firewall after a server with these commands has stopped. %i must already be replaced by the device name."""

    def __init__(self, tables: Iterable[RuleTable], at_start: Iterable[str], at_stop: Iterable[str]) -> None:
        self.tables = [_copy(table) for table in tables]
        self._deleted: Counter[_Rule] = Counter()
        self.unforeseen = [command for command in at_stop if not self._apply(_words(command))]
        """The commands whose effect is unknown, such as scripts."""
        self.unforeseen += [command for command in at_start if not self._take_back(_words(command))]

    def _apply(self, words: list[str]) -> bool:
        """Apply a command to the tables. Returns whether its effect is known."""
        match words:
            case ["nft", *rest]:
                return self._apply_nft(rest)
            case ["ufw", "route", "delete", "allow", *rest]:
                return self._delete_of_ufw("forward", rest)
            case ["ufw", "delete", "allow", *rest]:
                return self._delete_of_ufw("input", rest)
            case [program, *rest] if program in _NFT_TWINS:
                return self._apply_iptables(program, rest)
        return bool(words) and words[0] in _WITHOUT_RULES

    def _take_back(self, words: list[str]) -> bool:
        """Remove what a command added, unless it is already gone. Returns whether its effect is known."""
        match words:
            case ["nft", "add" | "insert", "rule", *rest] if "accept" in rest:
                name, rest = _nft_place(rest)
                table = self._table("nft", name)
                return not (table and any(table.chains[each].rules for each in rest[:1] if each in table.chains))
            case [program, *rest] if program in _NFT_TWINS:
                action, chain = _action(rest)
                for rule in _rules(program, chain, rest) if action in ("-A", "-I") else ():
                    if self._deleted[rule]:
                        self._deleted[rule] -= 1
                    else:
                        self._remove(rule)
                return True
            case ["nft", *rest]:
                return not {"-f", "--file"}.intersection(rest)
        return bool(words) and words[0] in {"ufw", *_WITHOUT_RULES}  # ufw rules persist across reboots.

    def _apply_iptables(self, program: str, words: list[str]) -> bool:
        action, name = _action(words)
        if action in ("", "-C", "-N", "-X"):
            return True
        if (table := self._table(program, "filter")) is None or (name and name not in table.chains):
            return False
        if action == "-D":
            if "-j" in words and parse_rule(words, table) is None:
                return True  # It has no verdict, as with LOG.
            deleted = [rule for rule in _rules(program, name, words) if self._remove(rule)]
            self._deleted.update(deleted)
            return bool(deleted)
        if action == "-F":
            for chain in [table.chains[name]] if name else table.chains.values():
                chain.rules.clear()
        elif action == "-P" and name and words[-1] in VERDICTS:
            table.chains[name].policy = VERDICTS[words[-1]]
        else:
            return False
        self._forget_twin(program)
        return True

    def _apply_nft(self, words: list[str]) -> bool:
        name, rest = _nft_place(words[2:])
        table = self._table("nft", name)
        match words[:2], rest:
            case ["flush", "ruleset"], [] if len(words) == 2:
                emptied = {"nft", *(program for program, twin in _NFT_TWINS.items() if self._table("nft", twin))}
                self.tables = [each for each in self.tables if each.program not in emptied]
            case ["delete" | "destroy", "table"], [] if table:
                self.tables.remove(table)
            case ["flush", "table"], [] if table:
                for chain in table.chains.values():
                    chain.rules.clear()
            case ["flush", "chain"], [chain_name] if table and chain_name in table.chains:
                table.chains[chain_name].rules.clear()
            case ["delete" | "destroy", "chain"], [chain_name] if table and chain_name in table.chains:
                del table.chains[chain_name]
            case _:
                return False
        return True

    def _delete_of_ufw(self, hook: str, words: list[str]) -> bool:
        """ufw creates one rule per IP version, and for a port without a protocol, one each for TCP and UDP."""
        words = [word for word in words if word != "on"]
        if len(words) % 2:  # The last word has the form 51820/udp.
            port, _, protocol = words.pop().partition("/")
            words += ["port", port, "proto", protocol or "any"]
        pairs = [(key, value) for key, value in zip(words[::2], words[1::2], strict=True) if value != "any"]
        rule = [word for key, value in pairs if key != "comment" for word in (_UFW_OPTIONS.get(key, key), value)]
        protocols = [["-p", "tcp"], ["-p", "udp"]] if "--dport" in rule and "-p" not in rule else [[]]
        removed = [
            self._remove(each)
            for (program, prefix), protocol in product((("iptables", "ufw"), ("ip6tables", "ufw6")), protocols)
            for each in _rules(program, f"{prefix}-user-{hook}", [*rule, *protocol, "-j", "ACCEPT"])
        ]
        return any(removed)

    def _remove(self, rule: _Rule) -> bool:
        """Remove the first matching rule, as iptables does. Returns whether there was one."""
        table = self._table(rule.program, "filter")
        current = table.chains[rule.chain].rules if table and rule.chain in table.chains else []
        for place, each in enumerate(current):
            if rule in _rules(rule.program, rule.chain, each.words):
                del current[place]
                self._forget_twin(rule.program)
                return True
        return False

    def _forget_twin(self, program: str) -> None:
        """Drop the `nft` view of this table, which would still have the old rules."""
        twin = self._table("nft", _NFT_TWINS[program])
        if twin and {"INPUT", "FORWARD"}.intersection(twin.chains):
            self.tables.remove(twin)

    def _table(self, program: str, name: str) -> RuleTable | None:
        return next((table for table in self.tables if (table.program, table.name) == (program, name)), None)


def _copy(table: RuleTable) -> RuleTable:
    return replace(table, chains={name: replace(c, rules=list(c.rules)) for name, c in table.chains.items()})


def _words(command: str) -> list[str]:
    """Split a command, and normalize the names of the program and its options. Returns no words on failure."""
    try:
        path, *words = shlex.split(_REDIRECTION.sub("", command))
    except ValueError:
        return []
    program = path.rpartition("/")[2]
    if iptables := _IPTABLES.fullmatch(program):
        return [iptables[1], *(_SHORT_OPTIONS.get(word, word) for word in words)]
    return [program, *(" ".join(words).split() if program == "nft" else words)]


def _action(words: Sequence[str]) -> tuple[str, str]:
    """Return the action of an iptables command on the "filter" table, and its chain. Both may be empty."""
    options = {option: value for _, option, value in options_in(words)}
    action = next((option for option in options if option in _ACTIONS), "")
    if not action or options.get("-t", "filter") != "filter":
        return "", ""
    return action, "" if options[action].startswith("-") else options[action]


def _rules(program: str, chain: str, words: Sequence[str]) -> Iterator[_Rule]:
    """Yield one rule for each source and destination in these arguments."""
    choices = []
    for is_negated, option, value in options_in(words):
        if option in ("-s", "-d"):
            choices.append([(is_negated, option, frozenset([_network(text)])) for text in value.split(",")])
        elif option not in _NO_PART_OF_THE_RULE:
            parts = [] if value.startswith(("-", "!")) else value.strip('"').lower().split(",")
            choices.append([(is_negated, "--ctstate" if option == "--state" else option, frozenset(parts))])
    for options in product(*choices):
        yield _Rule(program, chain, frozenset(each for each in options if not each[2] & {"0.0.0.0/0", "::/0"}))


def _network(text: str) -> str:
    try:
        return str(ip_network(text, strict=False))
    except ValueError:
        return text


def _nft_place(words: list[str]) -> tuple[str, list[str]]:
    """Return the table name that these words start with, and the remaining words."""
    words = words if words and words[0] in _NFT_FAMILIES else ["ip", *words]
    return " ".join(words[:2]), words[2:]
