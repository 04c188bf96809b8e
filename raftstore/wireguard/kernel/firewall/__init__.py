"""Determines from the firewall rules whether the machine drops packets that a gateway must accept.

This needs no traffic, so the result is known before the first client arrives. Nothing here changes a rule. Start with
`checks.py`.
"""

from raftstore.system.firewall.listing import list_firewall
from raftstore.wireguard.kernel.firewall.checks import firewall_findings

__all__ = ["firewall_findings", "list_firewall"]
