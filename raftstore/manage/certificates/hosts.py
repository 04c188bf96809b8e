"""Compares the hosts in a node's certificate with its addresses in cluster.conf.

Nodes and commands know a node by its id. But curl and Prometheus look for the host that they have dialled.
"""

from __future__ import annotations

from ipaddress import ip_address

from cryptography import x509

from raftstore.config import NodeConfig
from raftstore.errors import TransportError
from raftstore.manage.certificates.issuing import hosts_of
from raftstore.store.transport.tls import certificates_in


def missing_hosts(node: NodeConfig) -> list[str]:
    """Return the node's hosts that its certificate does not name. These are all if it cannot be read."""
    try:
        names = certificates_in(node.cert)[0].extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (TransportError, x509.ExtensionNotFound):
        return hosts_of(node)
    return [host for host in hosts_of(node) if not _is_named(host, names)]


def _is_named(host: str, names: x509.SubjectAlternativeName) -> bool:
    try:
        return ip_address(host.partition("%")[0]) in names.get_values_for_type(x509.IPAddress)
    except ValueError:
        wildcard = f"*.{host.partition('.')[2]}"
        return any(name.lower() in (host, wildcard) for name in names.get_values_for_type(x509.DNSName))
