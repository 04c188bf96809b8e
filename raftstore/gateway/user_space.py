"""The gate of a data path that runs in the gateway's own process, and checks before each packet.

**Why other gateways may take over without an operator's order.** `allows` is true only while `Node.owns` is, and only
until a deadline that advances exactly like the kernel gate's (`deadline.py`). So the argument in `reconciler.py`
applies unchanged. `owns` alone would not be enough: a renamed client has a new session, and if the release of the old
one hangs, only the deadline stops it here.

- **A pause or a partition.** The deadline is an absolute time, and each call reads the clock. So the first call after
  the lease expires returns False, even if no other thread in this process has run since.
- **A crash.** The data path dies with the process, and the next process starts with a closed gate.
- **Drifting clocks.** The deadline is never later than the lease's expiry, which allows for drift.
- **Another thread is between the check and the send.** `release` waits for that packet. A move waits for `release`, and
  so does a graceful shutdown (`lifecycle.py`).

**What only the kernel gate covers:** a process that is paused between the check and the send until after its lease has
expired. It sends that one packet late. The receiver can reject it by its epoch.
"""

from raftstore.gate import Gate, GateError
from raftstore.node.gateway_api import Node, check_node
from raftstore.system.bpf import NO_MAP
from raftstore.system.clock import SystemClock


class UserSpaceGate(Gate):
    """A gate that your own code checks before each packet. It does not need root. For example::

        super().__init__(node, gate=UserSpaceGate(node))
        ...
        if self.gate.allows(session_id):
            forward(packet)

    A `Gateway` with this gate tells the others that they may take over its clients when its lease expires. So use it
    only if every packet goes through this process, and you check `allows` for each one. The library cannot verify that.
    """

    def __init__(self, node: Node) -> None:
        check_node(node)
        super().__init__(node.node_id, NO_MAP)  # Its deadline ends with the process, as the data path does.
        self.node = node

    def allows(self, session_id: str, epoch: int | None = None) -> bool:
        """Return whether a packet of this session may pass right now: `Node.owns` is true, and the gate is open.

        This only reads memory, and is thread-safe. Send the packet immediately, and never cache the result.

        If the process is paused between the check and the send, each forwarding thread still sends that one packet when
        it resumes. Where that matters, use the kernel's gate, or pass the epoch on as a fencing token.
        """
        return self.node.owns(session_id, epoch) and SystemClock.now_ns() < self.deadline_ns

    def is_attached(self) -> bool:
        """Return True, because there is no device that could lose this gate."""
        return True

    def _attach(self, device: str, use: str, programs: dict[str, str], **values: int) -> None:
        raise GateError(f"a UserSpaceGate cannot stop the packets of {device}; call `allows`, or use the default gate")
