"""Session ids and bindings with a special meaning to gateways. Commands can use them without importing a node.

The ownership machine recognizes the placeholders below, because the audit trail must not mistake one for a client's
address.
"""

from raftstore.types import Binding

ADDRESS = "@address"  # the session of the virtual IP in `floating` mode. No client can have this name.
CLIENTS = "wireguard/"  # With this prefix, the shared table has an entry for the session of each WireGuard client.
NOWHERE = Binding("gateway", "udp", "none")  # the binding of a client that has not been seen yet
ASLEEP = "gateway-hears-nothing"  # replaces "gateway" in the binding of a client that has gone silent
DIALLED = "udp-dialled"  # replaces "udp" if the gateway sends to the address but has had no reply
UNANSWERED = "udp-unanswered"  # replaces "udp" after silence has moved the session, until its client is heard
# The shared table entry that holds the latest public key from `rotate-key`. Gateways do not read it. While the
# gateways' key differs from the one that clients expect, it is the only record of which key is newer.
ROTATED_KEY = "wireguard-key"
# Replaces the probe notice in the report of a gateway whose conntrack table is full.
CONNTRACK_FULL = "conntrack-full"
# The HTTP header in which a connect script describes the login of an `attach`. Earlier releases ignore it.
LOGIN_HEADER = "Raftstore-Login"


def has_no_answer(binding: Binding | None) -> bool:
    """Return whether a gateway has already sent to this binding without getting a reply."""
    return binding is not None and binding.proto in (DIALLED, UNANSWERED)
