"""The nftables table that keeps restricted clients to their access lists.

WireGuard has already checked that a packet's source belongs to its peer, so the source selects the list. There is one
map per prefix length, which leads to one chain per distinct list. A source that several prefixes cover must pass all
their lists, because a site can send from any address in its network.

The table filters in `prerouting`, so it covers the gateway itself, and sees destinations before any DNAT. It keeps no
state, so connections survive a failover. Packets towards a client are not filtered, but its replies are.

A list also passes these, without which its destinations would not work:

- Port 53 of the DNS servers.
- ICMP errors to a listed network, which path MTU discovery needs.
- Fragments to a listed network, except the first. Only that one has the port, and the others are useless without it.

The table is loaded twice. `nft flush ruleset` spares a table that a process owns, but such a table ends with its
process. An ordinary one outlasts the gateway's process, but not a flush. Losing both takes a flush while the gateway is
down, and then its gate closes within one lease.
"""

import os
import re
import secrets
import select
import socket
import subprocess
import time
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from ipaddress import ip_network

from raftstore.config import WireguardTable
from raftstore.system.platform import create_memory_file
from raftstore.system.programs import COMMAND_TIMEOUT_S, KILLED_WAIT_S, CommandError, require, run
from raftstore.wireguard.clients.access import ICMP, PORT_PROTOCOLS, AccessRule, read_rule
from raftstore.wireguard.kernel.state import Address, Network, covers

Lists = Mapping[str, tuple[str, ...]]  # by source prefix, such as "10.8.0.7/32". An empty list passes only DNS.

_NAME = "raftstore_access-"  # and the device. A name that began with "raftstore-" would be taken for a NAT table.
_FAMILIES = {4: "ip", 6: "ip6"}
_ICMP = {4: socket.IPPROTO_ICMP, 6: socket.IPPROTO_ICMPV6}  # A minimal system has no /etc/protocols for the names.
_SHARED = """set port_protocols { type inet_proto; elements = { 6, 17 }; }
chain errors_and_fragments {
icmp type { destination-unreachable, time-exceeded, parameter-problem } accept
icmpv6 type { destination-unreachable, packet-too-big, time-exceeded, parameter-problem } accept
ip frag-off & 0x1fff != 0 accept
frag frag-off != 0 accept
}"""
# `nft --interactive` says nothing when a command has succeeded, so a second one follows that always prints this.
_ECHO = "describe meta mark"
_ECHOED = b"datatype mark"


class AccessTable:
    """Both copies of one gateway's table. All methods block, and raise CommandError."""

    def __init__(self, settings: WireguardTable) -> None:
        self._settings = settings
        self._table = _table_of(settings.device)
        self._body = ""
        self._listed = ""  # the ordinary copy's `_listing` after it was loaded
        self._owner: _TableOwner | None = None

    @property
    def is_owned(self) -> bool:
        """Whether the copy that survives a flush is there. Any thread may ask, and this does not block."""
        owner = self._owner
        return owner is not None and owner.is_alive()

    def exists(self) -> bool:
        """Return whether the ordinary copy is there, which a previous process may have left."""
        return self._settings.device in devices_with_access_table()

    def load(self, lists: Lists, dns: Collection[Address]) -> None:
        """Replace both copies. At any moment, and after a failure, a packet must pass the old lists or the new ones."""
        load_id = secrets.token_hex(4)
        body = "\n".join(_definition(self._settings, lists, dns, load_id))
        owner = _TableOwner(f"inet raftstore_owned-{self._settings.device}-{load_id}", body)
        try:
            self._replace(body)
        except CommandError:
            owner.end()
            raise
        self.disown()
        self._owner = owner

    def restore(self) -> list[str]:
        """Reload the ordinary copy if others have removed or replaced it, and return what was changed."""
        if self._listed and self._listing() == self._listed:
            return []
        self._replace(self._body)
        return [f"the nftables table {self._table}"]

    def remove(self) -> None:
        """Remove both copies."""
        remove_access_table(self._settings.device)
        self.disown()

    def disown(self) -> None:
        """Leave only the ordinary copy."""
        if self._owner is not None:
            self._owner.end()
            self._owner = None

    def _replace(self, body: str) -> None:
        table = self._table
        run("nft", "-f", "-", text=f"add table {table}\ndelete table {table}\ntable {table} {{\n{body}\n}}\n")
        self._body = body
        self._listed = self._listing()

    def _listing(self) -> str:
        """List only the base chain, which is cheap. Its comment tells this load from one that an operator has saved."""
        try:
            return run("nft", "--terse", "list", "chain", *self._table.split(), "prerouting")
        except CommandError:
            return ""


class _TableOwner:
    """An `nft` process that owns a table. It exits when its input closes, and so never outlives this process."""

    def __init__(self, table: str, body: str) -> None:
        try:
            with open(create_memory_file("rules"), "w") as file:
                file.write(f"table {table} {{\nflags owner\n{body}\n}}\n")
                file.flush()
                self._process = subprocess.Popen(
                    [require("nft"), "--interactive"],
                    bufsize=0,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    pass_fds=[file.fileno()],
                    env={"LC_ALL": "C", "HOME": os.devnull},  # It would save its history in the home directory.
                    start_new_session=True,  # so that Ctrl-C reaches only this program
                )
                said = self._ask(f'include "/proc/self/fd/{file.fileno()}"')
        except OSError as problem:
            raise CommandError(f"nft cannot be started: {problem}") from None
        error = re.search(rb"Error: (.*)", said)
        if error or _ECHOED not in said:
            self.end()
            why = error[1].decode(errors="replace") if error else "it gave no answer"
            raise CommandError(f"`nft --interactive` failed: {why}")

    def _ask(self, command: str) -> bytes:
        """Return what `nft` says until it has finished the command, has exited, or has run out of time."""
        orders, answers = self._process.stdin, self._process.stdout
        assert orders is not None and answers is not None
        try:
            orders.write(f"{command}\n{_ECHO}\n".encode())
        except BrokenPipeError:
            return b""
        waiting = select.poll()
        waiting.register(answers, select.POLLIN)
        deadline_s = time.monotonic() + COMMAND_TIMEOUT_S
        said = b""
        while _ECHOED not in said and waiting.poll(max(0, deadline_s - time.monotonic()) * 1_000):
            if not (more := answers.read(select.PIPE_BUF)):
                break
            said += more
        return said

    def is_alive(self) -> bool:
        return self._process.poll() is None

    def end(self) -> None:
        self._process.kill()
        try:
            self._process.communicate(timeout=KILLED_WAIT_S)
        except subprocess.TimeoutExpired:  # The kernel is busy, and removes the table a little later.
            return


def devices_with_access_table() -> list[str]:
    """Return the devices that access tables are named after. If `nft` does not work, there are none."""
    try:
        return re.findall(rf"^table inet {_NAME}(\S+)$", run("nft", "list", "tables"), re.MULTILINE)
    except CommandError:
        return []


def remove_access_table(device: str) -> None:
    """Remove the ordinary copy of the table of the gateway with this device, if it is there."""
    table = _table_of(device)
    run("nft", "-f", "-", text=f"add table {table}\ndelete table {table}\n")


def _table_of(device: str) -> str:
    return f"inet {_NAME}{device}"


def _definition(settings: WireguardTable, lists: Lists, dns: Collection[Address], load_id: str) -> Iterator[str]:
    chains = {allow: f"list_{number}" for number, allow in enumerate(dict.fromkeys(lists.values()))}
    ranges = [ip_network(text) for text in settings.clients]
    yield _SHARED
    for allow, chain in chains.items():
        yield from (f"chain {chain} {{", *_chain([read_rule(text) for text in allow], ranges), "}")

    elements: defaultdict[tuple[int, int], list[str]] = defaultdict(list)
    for prefix, allow in lists.items():
        address, _, bits = prefix.partition("/")
        elements[6 if ":" in address else 4, int(bits)].append(f"{address} : jump {chains[allow]}")
    lookups = []
    for (version, length), listed in elements.items():
        name = f"sources_{version}_{length}"
        yield f"map {name} {{ type ipv{version}_addr : verdict; elements = {{ {', '.join(listed)} }}; }}"
        mask = ip_network(("0.0.0.0" if version == 4 else "::", length)).netmask
        lookups.append(f"{_FAMILIES[version]} saddr & {mask} vmap @{name}")

    yield "chain prerouting {"
    yield "type filter hook prerouting priority raw; policy accept;"
    yield f'iifname != "{settings.device}" accept comment "load {load_id}"'
    yield from (f"{_match(AccessRule(ip_network(server), range(53, 54)))} accept" for server in dns)
    yield from (*lookups, "}")


def _chain(rules: Collection[AccessRule], ranges: Collection[Network]) -> Iterator[str]:
    """Yield the rules for one list. Only a destination within an excluded network opens any part of it."""
    excluded = [*ranges, *(rule.network for rule in rules if rule.is_excluded)]
    left = [rule for rule in rules if not rule.is_excluded]
    for network in sorted(excluded, key=lambda each: -each.prefixlen):
        yield from _passing([rule for rule in left if covers(network, rule.network)])
        yield f"{_destination(network)} drop"
        left = [rule for rule in left if not covers(network, rule.network)]
    yield from _passing(left)
    yield "drop"


def _passing(rules: Collection[AccessRule]) -> Iterator[str]:
    """Yield few rules, because every check of the machine's firewall reads them all."""
    yield from (f"{_match(rule)} return" for rule in rules)
    for version, family in _FAMILIES.items():
        narrowed = {rule.network for rule in rules if rule.network.version == version and (rule.ports or rule.protocol)}
        outermost = (each for each in narrowed if not any(covers(other, each) for other in narrowed - {each}))
        if listed := ", ".join(sorted(map(str, outermost))):
            yield f"{family} daddr {{ {listed} }} jump errors_and_fragments"


def _match(rule: AccessRule) -> str:
    words = [_destination(rule.network)]
    if rule.protocol == ICMP:
        words.append(f"meta l4proto {_ICMP[rule.network.version]}")
    elif rule.protocol or rule.ports:
        words.append(f"meta l4proto {PORT_PROTOCOLS[rule.protocol] if rule.protocol else '@port_protocols'}")
    if rule.ports:
        words.append(f"th dport {rule.port_text}")
    return " ".join(words)


def _destination(network: Network) -> str:
    return f"{_FAMILIES[network.version]} daddr {network}"
