"""What nftables and iptables have in common: tables of chains, and how a packet traverses them.

A match that is not understood may go either way, and both branches are followed. A packet counts as dropped only if no
branch accepts it, so an unusual firewall causes no false alarm.
"""

import enum
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address, summarize_address_range
from typing import NamedTuple

from raftstore.system.ip_stack import Network, covers


class Packet(NamedTuple):
    """A class of packets. None means any value."""

    hook: str  # "input" or "forward"
    incoming: str  # the input interface
    outgoing: str
    source: Network
    destination: Network
    protocol: str  # "tcp" or "udp"
    state: str  # the conntrack state: "new" or "established"
    port: int | None = None  # the destination port
    may_be_redirected: bool = False  # whether any rule on the machine does DNAT
    # The parts of `source` and `destination` that are not meant. No two of them are halves of one network.
    not_from: Sequence[Network] = ()
    not_to: Sequence[Network] = ()

    def is_from(self, network: Network) -> Answer:
        """Return whether the source is in this network, or None if that depends on the packet."""
        return _is_within(self.source, self.not_from, network)

    def is_to(self, network: Network) -> Answer:
        """Like `is_from`, for the destination."""
        return _is_within(self.destination, self.not_to, network)

    @property
    def is_dnat(self) -> bool | None:
        """Whether it was DNATed. In `forward` it never was, because clients use the hosts' real addresses."""
        return None if self.may_be_redirected and self.hook == "input" else False


Answer = bool | None  # None means that it depends on something unknown.
Test = Callable[[Packet], Answer]


class RuleVerdict(enum.Enum):
    """What a rule does with a packet that matches."""

    ACCEPT = enum.auto()
    DROP = enum.auto()
    RETURN = enum.auto()
    JUMP = enum.auto()
    GOTO = enum.auto()


class FilterRule(NamedTuple):
    """A rule with a verdict. Other rules do not matter here."""

    tests: tuple[Test, ...]
    verdict: RuleVerdict
    target: str = ""  # the chain for JUMP and GOTO
    words: Sequence[str] = ()  # as printed by `iptables-save`, after the chain name


@dataclass(slots=True)
class Chain:
    """A list of rules. Packets enter a table at its base chains, which have a hook."""

    hook: str = ""
    policy: RuleVerdict = RuleVerdict.ACCEPT
    rules: list[FilterRule] = field(default_factory=list)


@dataclass(slots=True)
class RuleTable:
    """Chains that can jump to each other."""

    program: str  # the command that changes it, such as "nft" or "ip6tables"
    name: str  # its name for that command, such as "inet filter"
    versions: tuple[int, ...]  # IP versions
    chains: dict[str, Chain] = field(default_factory=dict)
    has_dnat: bool = False  # whether a rule here, or in the iptables "nat" table, does DNAT
    shared_with: str = ""  # "iptables" or "ip6tables", if `nft` has listed a table that this program uses

    def program_for(self, chain: str) -> str:
        """Return the command that adds rules to a base chain. iptables refuses a chain that has a rule of `nft`."""
        return self.shared_with if self.shared_with and chain in ("INPUT", "FORWARD") else self.program

    def dropping_chain(self, packet: Packet) -> str | None:
        """Return the base chain that definitely drops this packet, or None."""
        if packet.source.version not in self.versions:
            return None
        known: dict[str, set[RuleVerdict]] = {}
        for name, chain in self.chains.items():
            if chain.hook == packet.hook:
                ends = self._ends(name, packet, known)
                if {chain.policy if end is RuleVerdict.RETURN else end for end in ends} == {RuleVerdict.DROP}:
                    return name
        return None

    def _ends(self, name: str, packet: Packet, known: dict[str, set[RuleVerdict]]) -> set[RuleVerdict]:
        """Return the possible verdicts for the packet in a chain: ACCEPT, DROP or RETURN. The kernel forbids loops."""
        if name not in known:
            known[name] = self._walk(self.chains[name], packet, known) if name in self.chains else {RuleVerdict.ACCEPT}
        return known[name]

    def _walk(self, chain: Chain, packet: Packet, known: dict[str, set[RuleVerdict]]) -> set[RuleVerdict]:
        ends: set[RuleVerdict] = set()
        for rule in chain.rules:
            answers = {test(packet) for test in rule.tests}
            if False in answers:
                continue
            found = self._ends(rule.target, packet, known) if rule.target else {rule.verdict}
            comes_back = rule.verdict is RuleVerdict.JUMP and RuleVerdict.RETURN in found
            ends |= found - {RuleVerdict.RETURN} if comes_back else found
            if None not in answers and not comes_back:
                return ends
        return ends | {RuleVerdict.RETURN}


def unknown(_packet: Packet) -> Answer:
    """Stand in for a match that is not understood."""
    return None


def negated(test: Test) -> Test:
    """Return the opposite test."""
    return lambda packet: None if (answer := test(packet)) is None else not answer


def any_of(answers: Iterable[Answer]) -> Answer:
    """Return whether any of the answers is true, or None if that is unknown."""
    found = set(answers)
    if True in found:
        return True
    return None if None in found else False


def is_device(device: str, pattern: str, wildcard: str) -> bool:
    """Return whether a device name matches the pattern, which may end with the wildcard."""
    return device.startswith(pattern[:-1]) if pattern.endswith(wildcard) else device == pattern


def is_between(is_in: Callable[[Network], Answer], first: str, last: str) -> Answer:
    """Apply `Packet.is_from` or `Packet.is_to` to a range that need not be a network. A reversed one is empty."""
    low, high = ip_address(first), ip_address(last)
    return int(low) <= int(high) and any_of(map(is_in, summarize_address_range(low, high)))


def _is_within(addresses: Network, holes: Sequence[Network], network: Network) -> Answer:
    if covers(network, addresses):
        return True
    return None if covers(addresses, network) and not any(covers(hole, network) for hole in holes) else False
