"""Finds out whether the machine's firewall drops what a gateway must let pass, by reading its rules.

So the answer needs no traffic and is known before the first client arrives. Nothing here changes a rule.
Begin at `checks.py`.
"""

from raftstore.wireguard.kernel.firewall.checks import firewall_findings, list_firewall

__all__ = ["firewall_findings", "list_firewall"]
