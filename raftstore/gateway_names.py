"""The ids and bindings with a meaning that gateways give to sessions. Commands read them without importing a node.

The ownership machine knows the placeholders below, because the audit trail must not take one for a client's address.
"""

from raftstore.types import Binding

ADDRESS = "@address"  # the session of the virtual IP in the mode `floating`. No client can have this name.
NOWHERE = Binding("gateway", "udp", "none")  # the binding of a client that nobody has heard yet
ASLEEP = "gateway-hears-nothing"  # stands in place of "gateway" in the binding of a client that has fallen silent
DIALLED = "udp-dialled"  # stands in place of "udp" if the gateway sends to the address, and has had no answer from it
UNANSWERED = "udp-unanswered"  # stands in place of "udp" if silence has moved the session, until its client is heard
# The entry of the shared table with the public key that `rotate-key` has made last. No gateway reads it. While the
# gateways have another key than the clients expect, only this tells which of the two is the newer one.
ROTATED_KEY = "wireguard-key"


def has_no_answer(binding: Binding | None) -> bool:
    """Return whether a gateway has already sent to this binding in vain."""
    return binding is not None and binding.proto in (DIALLED, UNANSWERED)
