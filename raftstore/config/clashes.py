"""Finds addresses and ports in a gateway cluster's configuration that contradict each other.

`raftstore init` refuses them. Earlier releases accepted them, so an existing cluster.conf only gets a warning.
"""

from collections.abc import Iterator, Sequence
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING, NamedTuple

from raftstore.config.tables import WireguardTable
from raftstore.members import WITNESS

if TYPE_CHECKING:
    from raftstore.config.nodes import NodeConfig


class Clash(NamedTuple):
    """One contradiction. If it `may_be_meant`, even `init` only warns."""

    key: str
    problem: str
    remedy: str
    may_be_meant: bool = False

    def __str__(self) -> str:
        return f"{self.key}: {self.problem}. {self.remedy}"


def clashes_in(table: WireguardTable | None, nodes: Sequence[NodeConfig]) -> Iterator[Clash]:
    """Yield the clashes among a normalized [wireguard] table and the nodes."""
    if table is not None:
        yield from _shared_addresses(table, nodes)
        yield from _shared_machines(nodes)
        yield from _shared_ports(table, nodes)
        yield from _resolvers_among_clients(table)


def _shared_addresses(table: WireguardTable, nodes: Sequence[NodeConfig]) -> Iterator[Clash]:
    owners = {str(node.peer.ip): node.id for node in nodes if node.peer.ip and not node.peer.is_loopback()}
    if table.address in owners:
        problem = f"{table.address} is the address of node {owners[table.address]}"
        yield Clash("wireguard.address", problem, "Use an address that no machine has.")
    if table.address and table.address == table.health_address:
        problem = f"{table.address} is the virtual IP"
        yield Clash("wireguard.health_address", problem, "Use a host in the inner network.")
    gateways = [node.id for node in nodes if node.role != WITNESS]
    for address in table.tunnel_addresses:
        if address in owners and gateways != [owners[address]]:  # A single gateway may use its own.
            problem = f"{address} is the address of node {owners[address]}"
            yield Clash("wireguard.tunnel_addresses", problem, "Use an address that no machine has.")


def _shared_machines(nodes: Sequence[NodeConfig]) -> Iterator[Clash]:
    """Yield a clash for each witness that shares a gateway's machine, unless all nodes do.

    A cluster on one machine is a test setup.
    """
    if len({node.peer.host for node in nodes}) == 1:
        return
    gateways = {node.peer.host: node.id for node in nodes if node.role != WITNESS}
    for node in nodes:
        if node.role == WITNESS and node.peer.host in gateways:
            problem = f"{node.id} is on the machine of {gateways[node.peer.host]}, whose loss then costs two votes"
            yield Clash("node.peer", problem, "Give the witness a machine of its own.")


def _shared_ports(table: WireguardTable, nodes: Sequence[NodeConfig]) -> Iterator[Clash]:
    """Yield a clash for each port that equals the health port.

    The health port listens on all addresses. WireGuard's own port is UDP, and all others are TCP.
    """
    for node in nodes:
        ports = {"peer": node.bind.port, "api": node.api_listens_at and node.api_listens_at.port}
        for key, port in ports.items():
            if node.role != WITNESS and table.health_port and port == table.health_port:
                yield Clash("wireguard.health_port", f"{port} is the {key} port of {node.id}", "Use a free TCP port.")
                return


def _resolvers_among_clients(table: WireguardTable) -> Iterator[Clash]:
    """Yield a warning for each DNS server that is in the clients' ranges.

    A client may be meant to run the DNS server.
    """
    for server in table.dns:
        try:
            address = ip_address(server)
        except ValueError:  # a search domain
            continue
        if server not in table.tunnel_addresses and any(address in ip_network(each) for each in table.clients):
            problem = f"{server} is in the clients' range, so the client with that address gets all DNS queries"
            remedy = "Unless that client is your DNS server, use a tunnel address or a host outside the range."
            yield Clash("wireguard.dns", problem, remedy, may_be_meant=True)
