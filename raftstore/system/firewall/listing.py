"""Lists the machine's firewall rules, and finds the chain that drops a packet. Nothing here changes a rule."""

from collections.abc import Sequence
from typing import NamedTuple

from raftstore.system.firewall import iptables, nftables
from raftstore.system.firewall.model import Packet, RuleTable
from raftstore.system.ip_stack import ip_versions
from raftstore.system.priority import without_reserve
from raftstore.system.programs import CommandError, run, which

# A longer listing, as fail2ban produces, is parsed in a child process. This is about 300 rules.
IN_PROCESS_MAX_CHARS = 100_000
# fail2ban changes a large firewall constantly. So the pause after a check grows by one second per this many characters
# of the listing (about 75 rules).
LISTED_CHARS_PER_S = 25_000

# Other versions of these tools may print unexpected output. That must not keep a gateway from serving.
UNREADABLE = (CommandError, ValueError, LookupError, TypeError, AttributeError)
_NFTABLES = 0  # marks an nftables listing, where an iptables listing has its IP version
# A listing with one of these has a rule that makes the kernel track all connections.
_TRACKING = (
    *('"ct":', '"ct count":', '"snat":', '"dnat":', '"masquerade":', '"redirect":'),
    *("-m conn", "-m state", "-j SNAT", "-j DNAT", "-j MASQUERADE", "-j REDIRECT", "-j NETMAP", "-j CONNMARK"),
)


class Drop(NamedTuple):
    """Where packets are dropped."""

    table: RuleTable
    chain: str

    @property
    def program(self) -> str:
        """The command that adds rules there. It may exist only on the host, if this runs in a container."""
        return self.table.program_for(self.chain)

    def __str__(self) -> str:
        return f"the firewall (chain {self.chain} of {self.program})"


class Listing(NamedTuple):
    """The machine's rules, as printed by its firewall tools."""

    texts: list[tuple[int, str]]  # each with its IP version, or `_NFTABLES`
    unread: str = ""  # the error, if a tool failed

    @property
    def size(self) -> int:
        """The number of characters, which determines the cost of a check."""
        return sum(len(text) for _, text in self.texts)

    def may_track_connections(self) -> bool:
        """Return False only if all rules could be read, and none needs conntrack."""
        listed = {version for version, _ in self.texts}
        if self.unread or _NFTABLES not in listed or iptables.has_legacy_tables():
            return True
        if listed == {_NFTABLES} and '"xt":' in self.texts[0][1]:  # Only `iptables-save` could tell what that is.
            return True
        return any(word in text for _, text in self.texts for word in _TRACKING)

    def parse(self) -> tuple[list[RuleTable], str]:
        """Return the tables, and the error if some cannot be parsed."""
        tables: list[RuleTable] = []
        unread = self.unread
        for version, text in self.texts:
            try:
                tables += nftables.parse_tables(text) if version == _NFTABLES else iptables.parse_tables(version, text)
            except UNREADABLE as problem:
                unread = str(problem) or repr(problem)
        return tables, unread


def list_firewall() -> Listing:
    """List the rules with the installed tools. This takes seconds for very large rulesets."""
    # iptables comes first. `nft` lists its tables too, but does not fully understand them and must not change them.
    sources: list[tuple[Sequence[str], int]] = [
        *((iptables.list_command(version), version) for version in ip_versions()),
        (nftables.LIST_COMMAND, _NFTABLES),
    ]
    texts = []
    unread = ""
    for command, version in sources:
        try:
            if which(command[0]) is not None:
                texts.append((version, run(*command, within=without_reserve())))
        except CommandError as problem:
            unread = str(problem) or repr(problem)
    return Listing(texts, unread)


def find_drop(tables: Sequence[RuleTable], packets: Sequence[Packet]) -> Drop | None:
    """Return where the first of these packets is dropped, if all of them are."""
    with_dnat = {version for table in tables if table.has_dnat for version in table.versions}
    drops = [
        next((Drop(table, chain) for table in tables if (chain := table.dropping_chain(packet))), None)
        for packet in (each._replace(may_be_redirected=each.source.version in with_dnat) for each in packets)
    ]
    return drops[0] if drops and all(drops) else None
