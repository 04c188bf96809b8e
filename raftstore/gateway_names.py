"""The ids and bindings with a meaning that gateways give to sessions. Commands read them without importing a node."""

from raftstore.types import Binding

ADDRESS = "@address"  # the session of the virtual IP in the mode `floating`. No client can have this name.
NOWHERE = Binding("gateway", "udp", "none")  # the binding of a client that nobody has heard yet
ASLEEP = "gateway-hears-nothing"  # stands in place of "gateway" in the binding of a client that has fallen silent
