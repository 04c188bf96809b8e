"""The packets that a gateway needs the firewall to accept, and the rules to add for those that it drops."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import asdict
from ipaddress import collapse_addresses, ip_network
from typing import Any

from raftstore.config import WireguardTable
from raftstore.config.tables import FLOATING
from raftstore.system import error_texts
from raftstore.system.firewall.listing import IN_PROCESS_MAX_CHARS, UNREADABLE, Drop, Listing, find_drop
from raftstore.system.firewall.model import Packet, RuleTable
from raftstore.system.programs import CommandError, call_in_child
from raftstore.wireguard.kernel.findings import Finding, Impact
from raftstore.wireguard.kernel.state import EVERYWHERE, Network, covers, links

_DNS_PORT = 53
_POLICY = "to-vpn"  # the name of the firewalld policy in our advice
_GUIDE = 'see "Firewalls" in the manual to make that permanent'


def firewall_findings(
    listing: Listing, settings: WireguardTable, exits: Collection[str], passed: Collection[Packet] = ()
) -> list[Finding]:
    """Return what the firewall definitely drops. `exits` are the possible output interfaces for client packets.

    A table that appears to drop one of the `passed` packets has been misread, and is ignored.
    """
    if listing.size <= IN_PROCESS_MAX_CHARS:
        found = _judge(listing.texts, settings, exits, passed)
    else:
        found = _judge_in_child(listing.texts, settings, exits, passed)
    if settings.masquerade and error_texts.says(listing.unread, error_texts.NFT_CRASHES):
        return [*found, Finding(Impact.WARNS, listing.unread, "until then, NAT is lost at the firewall's next reload")]
    return found + unread_findings(listing.unread)


def _judge_in_child(
    texts: list[tuple[int, str]], settings: WireguardTable, exits: Collection[str], passed: Collection[Packet]
) -> list[Finding]:
    packets = [{**one._asdict(), "source": str(one.source), "destination": str(one.destination)} for one in passed]
    try:
        found = call_in_child(_judge_json, texts, asdict(settings), list(exits), packets)
    except CommandError as problem:
        return unread_findings(str(problem) or repr(problem))
    return [Finding(Impact(severity), problem, remedy) for severity, problem, remedy in found]


def _judge_json(
    texts: list[tuple[int, str]], keys: dict[str, Any], exits: list[str], packets: list[dict[str, Any]]
) -> list[tuple[str, str, str]]:
    """Like `_judge`, but with JSON-serializable arguments and result."""
    keys = {key: tuple(value) if isinstance(value, list) else value for key, value in keys.items()}
    for packet in packets:
        packet.update(source=ip_network(packet["source"]), destination=ip_network(packet["destination"]))
    found = _judge(texts, WireguardTable(**keys), exits, [Packet(**packet) for packet in packets])
    return [(finding.severity.value, finding.problem, finding.remedy) for finding in found]


def _judge(
    texts: list[tuple[int, str]], settings: WireguardTable, exits: Collection[str], passed: Collection[Packet]
) -> list[Finding]:
    tables, unread = Listing(texts).parse()
    return findings_of(tables, settings, exits, passed) + unread_findings(unread)


def findings_of(
    tables: Sequence[RuleTable], settings: WireguardTable, exits: Collection[str], passed: Collection[Packet] = ()
) -> list[Finding]:
    """Like `firewall_findings`, but as if the machine had these tables."""
    try:
        tables = [table for table in tables if not any(map(table.dropping_chain, passed))]
        return findings_in(tables, settings, exits, _own_addresses(settings))
    except UNREADABLE as problem:  # Values in rules are parsed only when a packet reaches them.
        return unread_findings(str(problem) or repr(problem))


def _own_addresses(settings: WireguardTable) -> list[Network]:
    """Return the addresses of `outer`, if clients send to those instead of to a virtual IP."""
    outer = None if settings.address else links().get(settings.outer)
    return [] if outer is None else [ip_network(address.ip) for address in outer.addresses]


def unread_findings(error: str) -> list[Finding]:
    """Return a note about the error in reading the rules, if there was one."""
    remedy = 'check them by hand against "Firewalls" in the manual'
    return [Finding(Impact.NOTE, f"the firewall's rules cannot be read: {error}", remedy)] if error else []


def findings_in(
    tables: Sequence[RuleTable], settings: WireguardTable, exits: Collection[str], own_addresses: Sequence[Network] = ()
) -> list[Finding]:
    """Return what these tables definitely drop. Without a virtual IP, clients send to `own_addresses`."""
    receivers = [ip_network(settings.address)] if settings.address else own_addresses
    found = [*_port_findings(tables, settings, receivers), *_dns_findings(tables, settings)]
    ranges = [ip_network(text) for text in settings.clients]
    for clients in ranges:
        forward = list(_forward_findings(tables, settings, exits, clients))
        if all(finding.severity is Impact.NOTE for finding in forward):  # Otherwise those need fixing first.
            found += _between_gateways_findings(tables, settings, clients)
        for finding in forward:
            # If every gateway drops only IPv6, all would be unhealthy and IPv4 would not be served either.
            is_minor = clients.version == 6 and any(other.version == 4 for other in ranges)
            is_milder = is_minor and finding.severity is Impact.UNHEALTHY
            found.append(finding._replace(severity=Impact.WARNS) if is_milder else finding)
    return list(dict.fromkeys(found))


def _port_findings(
    tables: Sequence[RuleTable], settings: WireguardTable, receivers: Sequence[Network]
) -> Iterator[Finding]:
    def from_outside(device: str, to: Network, protocol: str, port: int) -> Packet:
        ranges = _client_ranges(settings, to.version)
        return Packet("input", device, "", EVERYWHERE[to.version], to, protocol, "new", port, not_from=ranges)

    port = settings.port
    packets = [from_outside(settings.outer, to, "udp", port) for to in receivers]
    if drop := find_drop(tables, packets):
        problem = f"{drop} drops client packets to UDP port {port}"
        yield Finding(Impact.UNHEALTHY, problem, f"run {_port_rule(drop, 'udp', port, settings.outer)}; {_GUIDE}")

    # A load balancer may send its health checks to any address of the gateway, and through either device.
    port = settings.health_port
    anywhere = [EVERYWHERE[to.version] for to in receivers]
    devices = (settings.outer, settings.inner)
    packets = [from_outside(device, net, "tcp", port) for device in devices for net in anywhere]
    if port and (drop := find_drop(tables, packets)):
        problem = f"{drop} drops the health checks for TCP port {port}"
        yield Finding(Impact.WARNS, problem, f"run {_port_rule(drop, 'tcp', port, settings.outer)}; {_GUIDE}")


def _dns_findings(tables: Sequence[RuleTable], settings: WireguardTable) -> Iterator[Finding]:
    """Check that queries reach a DNS server that clients expect on the gateway itself."""
    ranges = [ip_network(text) for text in settings.clients]
    for server in (ip_network(text) for text in settings.tunnel_addresses if text in settings.dns):
        askers = [clients for clients in ranges if clients.version == server.version]
        queries = [Packet("input", settings.device, "", asker, server, "udp", "new", _DNS_PORT) for asker in askers]
        if drop := find_drop(tables, queries):
            problem = f"{drop} drops the clients' DNS queries to {server.network_address}"
            rules = (
                _port_rule(drop, protocol, _DNS_PORT, settings.device, only_there=True) for protocol in ("udp", "tcp")
            )
            yield Finding(Impact.WARNS, problem, f"run {' and '.join(rules)}; {_GUIDE}")


def _forward_findings(
    tables: Sequence[RuleTable], settings: WireguardTable, exits: Collection[str], clients: Network
) -> Iterator[Finding]:
    tunnel = settings.device
    anywhere = EVERYWHERE[clients.version]
    ranges = _client_ranges(settings, clients.version)  # A rule for these says nothing about the other hosts.
    beyond = _networks_beyond(settings, clients.version)

    def drop_of(ways: Sequence[Packet]) -> Drop | None:
        return find_drop(tables, [*ways, *(way._replace(protocol="udp") for way in ways)])

    def from_clients(devices: Collection[str], state: str, hosts: Network = anywhere) -> Drop | None:
        return drop_of([Packet("forward", tunnel, to, clients, hosts, "tcp", state, not_to=ranges) for to in devices])

    def to_clients(devices: Collection[str], state: str, hosts: Network = anywhere) -> Drop | None:
        return drop_of([Packet("forward", by, tunnel, hosts, clients, "tcp", state, not_from=ranges) for by in devices])

    def only_replies_from_beyond() -> Drop | None:
        """Return the rule that lets only replies from those networks reach clients, or None.

        A rule for another range may match a packet from anywhere, but none from the networks that clients use.
        """
        devices = [*exits, tunnel]  # Such a network may be behind a client.
        found = None
        for network in beyond:
            if not (drop := to_clients(devices, "new", network)):
                return None
            if not from_clients(devices, "new", network) and not to_clients(devices, "established", network):
                found = found or drop
        return found

    # A connection needs its first packet to pass in one direction, and the reply in the other.
    outwards = from_clients(exits, "new") or to_clients(exits, "established")
    inwards = to_clients(exits, "new") or from_clients(exits, "established")
    severity = Impact.WARNS
    if drop := inwards and outwards:
        problem = f"drops forwarded packets for {clients}"
        to_each_other = [Packet("forward", tunnel, tunnel, clients, others, "tcp", "new") for others in ranges]
        if drop_of(to_each_other) and not _reach_the_gateway(tables, settings, clients):
            severity = Impact.UNHEALTHY
        elif beyond:
            problem = f"blocks clients in {clients} from reaching {beyond[0]}, which is in wireguard.networks"
        else:
            severity = Impact.NOTE  # This may be intended. We do not know the AllowedIPs of imported clients.
            problem = f"lets clients in {clients} reach only each other or the gateway"
    elif drop := from_clients([settings.inner], "new") or to_clients([settings.inner], "established"):
        problem = f"blocks clients in {clients} from connecting to hosts behind {settings.inner}"
        if str(anywhere) in settings.networks:  # The clients may be meant to reach only the Internet.
            severity = Impact.NOTE
    elif settings.masquerade:  # With NAT only replies arrive.
        return
    elif drop := to_clients([settings.inner], "new") or only_replies_from_beyond():
        problem = f"lets only replies through to {clients}, so a download stalls when its client moves here"
    else:
        return
    yield Finding(severity, f"{drop} {problem}", f"run {_forward_rules(drop, settings)}; {_GUIDE}")


def _between_gateways_findings(
    tables: Sequence[RuleTable], settings: WireguardTable, clients: Network
) -> Iterator[Finding]:
    """Check that packets between two clients are treated the same, whether one gateway serves them or two."""
    if settings.mode == FLOATING:
        return
    tunnel = settings.device
    inner = settings.inner

    def drop_of(source: str, target: str) -> Drop | None:
        ways = [Packet("forward", source, target, clients, clients, protocol, "new") for protocol in ("tcp", "udp")]
        return find_drop(tables, ways)

    within = drop_of(tunnel, tunnel)
    across = drop_of(tunnel, inner) or drop_of(inner, tunnel)
    if across and not within:
        problem = f"{across} lets clients in {clients} reach each other only while one gateway serves both"
        remedy = f"accept packets for {clients} from {tunnel} to {inner} and from {inner} to {tunnel}, in any state"
        yield Finding(Impact.WARNS, problem, f"{remedy}; {_GUIDE}")
    elif within and not across:
        problem = f"{within} isolates clients in {clients} from each other only while one gateway serves both"
        yield Finding(
            Impact.WARNS, problem, f"drop everything from {tunnel} to {clients}, on any output interface; {_GUIDE}"
        )


def _reach_the_gateway(tables: Sequence[RuleTable], settings: WireguardTable, clients: Network) -> bool:
    """Return whether clients can connect to a gateway address that is meant for them.

    An open `input` chain alone does not show that intent. A machine where Docker has closed `forward` has one too.
    """
    is_named = settings.address and ip_network(settings.address) in map(ip_network, settings.networks)
    meant = map(ip_network, (*settings.tunnel_addresses, *([settings.address] if is_named else [])))
    ways = [
        Packet("input", settings.device, "", clients, to, "tcp", "new") for to in meant if to.version == clients.version
    ]
    return bool(ways) and not find_drop(tables, [*ways, *(way._replace(protocol="udp") for way in ways)])


def _client_ranges(settings: WireguardTable, version: int) -> list[Network]:
    """Return the clients' ranges of one IP version. Adjacent ones are merged, as a rule may name them."""
    ranges: list[Any] = [network for network in map(ip_network, settings.clients) if network.version == version]
    return list(collapse_addresses(ranges))


def _networks_beyond(settings: WireguardTable, version: int) -> list[Network]:
    """Return the networks that clients send into the tunnel, other than clients and the gateway."""
    within = [ip_network(text) for text in (*settings.clients, *settings.tunnel_addresses, settings.address) if text]
    named = (network for network in map(ip_network, settings.networks) if network.version == version)
    return [network for network in named if not any(covers(known, network) for known in within)]


def _is_ufw(drop: Drop) -> bool:
    return drop.program != "nft" and any(name.startswith(("ufw-", "ufw6-")) for name in drop.table.chains)


def _is_firewalld(drop: Drop) -> bool:
    """firewalld rewrites its rules on each reload. Since version 2.2, the kernel lets only firewalld change them."""
    return drop.table.name == "inet firewalld" or (drop.program != "nft" and "INPUT_ZONES" in drop.table.chains)


def _firewall_cmd(*changes: str) -> str:
    commands = [*(f"firewall-cmd --permanent {change}" for change in changes), "firewall-cmd --reload"]
    return " and ".join(f"`{command}`" for command in commands)


def _zone_of(device: str) -> str:
    """Return a shell expression for the zone of a device. A device without one is in the default zone."""
    return f"$(firewall-cmd --get-zone-of-interface={device} || firewall-cmd --get-default-zone)"


def _port_rule(drop: Drop, protocol: str, port: int, arrives_at: str, *, only_there: bool = False) -> str:
    """Return the command that opens a port on one interface, and possibly on all others too."""
    table, chain = drop
    device = arrives_at if only_there else ""
    if _is_firewalld(drop):
        return _firewall_cmd(f"--zone={_zone_of(arrives_at)} --add-port={port}/{protocol}")
    if _is_ufw(drop):
        what = f"in on {device} to any port {port} proto {protocol}" if device else f"{port}/{protocol}"
        return f"`ufw allow {what}`"
    if drop.program == "nft":
        only = f"iifname {device} " if device else ""
        return f"`nft insert rule {table.name} {chain} {only}{protocol} dport {port} accept`"
    only = f"-i {device} " if device else ""
    return f"`{drop.program} -I {chain} {only}-p {protocol} --dport {port} -j ACCEPT`"


def _forward_rules(drop: Drop, settings: WireguardTable) -> str:
    """Return the commands that allow forwarding out of the tunnel and back into it.

    With NAT, replies can arrive on any interface, and ufw accepts those by default. New connections come from `inner`
    if there is no NAT, and from the clients of other gateways.
    """
    table, chain = drop
    tunnel = settings.device
    inner = settings.inner
    needs_inwards = not settings.masquerade or settings.mode != FLOATING
    if _is_firewalld(drop):  # It accepts replies by default.
        policy = f"--policy={_POLICY}"
        to_tunnel = (
            f"--zone={_zone_of(inner)} --change-interface={inner}",  # A policy ignores a device that has no zone.
            f"--new-policy={_POLICY}",
            f"{policy} --set-target=ACCEPT",
            f"{policy} --add-ingress-zone={_zone_of(inner)}",
            f"{policy} --add-egress-zone=trusted",
        )
        return _firewall_cmd(f"--zone=trusted --change-interface={tunnel}", *(to_tunnel if needs_inwards else ()))
    if _is_ufw(drop):
        outwards = f"ufw route allow in on {tunnel}"
        inwards = f"ufw route allow in on {inner} out on {tunnel}"
        answers = None
    elif drop.program == "nft":
        begin = f"nft insert rule {table.name} {chain}"
        outwards = f"{begin} iifname {tunnel} accept"
        inwards = f"{begin} iifname {inner} oifname {tunnel} accept"
        answers = f"{begin} ct state established,related oifname {tunnel} accept"
    else:
        begin = f"{drop.program} -I {'DOCKER-USER' if 'DOCKER-USER' in table.chains else chain}"
        outwards = f"{begin} -i {tunnel} -j ACCEPT"
        inwards = f"{begin} -i {inner} -o {tunnel} -j ACCEPT"
        answers = f"{begin} -m conntrack --ctstate RELATED,ESTABLISHED -o {tunnel} -j ACCEPT"
    commands = [outwards]
    if settings.masquerade and answers:
        commands.append(answers)
    if needs_inwards:
        commands.append(inwards)
    return " and ".join(f"`{command}`" for command in commands)
