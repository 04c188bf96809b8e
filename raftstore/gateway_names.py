"""The ids and bindings with a meaning that gateways give to sessions. Commands read them without importing a node.

The ownership machine knows the placeholders below, because the audit trail must not take one for a client's address.
"""

from raftstore.types import Binding

ADDRESS = "@address"  # the session of the virtual IP in the mode `floating`. No client can have this name.
NOWHERE = Binding("gateway", "udp", "none")  # the binding of a client that nobody has heard yet
ASLEEP = "gateway-hears-nothing"  # stands in place of "gateway" in the binding of a client that has fallen silent
DIALLED = "udp-dialled"  # stands in place of "udp" if the gateway sends to the address, and has had no answer from it
UNANSWERED = "udp-unanswered"  # stands in place of "udp" if silence has moved the session, until its client is heard


def has_no_answer(binding: Binding | None) -> bool:
    """Return whether a gateway has already sent to this binding in vain."""
    return binding is not None and binding.proto in (DIALLED, UNANSWERED)
