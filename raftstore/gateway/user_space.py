"""The gate of a data path that runs in the gateway's own process, and asks before each packet.

**Why the others may take over from such a gateway without an order.** `allows` is true only while `Node.owns` is, and
only before a deadline that moves exactly as that of the gate in the kernel does (`deadline.py`). So the argument in
`reconciler.py` holds as it is. `owns` alone would not do: a client that gets another name has another session, and only
the deadline stops the old one here if its release hangs.

- **A pause or a partition.** The deadline is an absolute time, and each answer reads the clock anew. So the first
  question after the end of the lease gets a no, even if no other thread of this process has run since.
- **A crash.** The data path dies with the process, and the gate of the next process begins shut.
- **Drifting clocks.** The deadline is never later than the end of the lease, which allows for the drift.
- **Another thread is between the answer and its send.** `release` waits for that packet. A move waits for `release`,
  and so does a graceful shutdown (`lifecycle.py`).

**What only the kernel's gate covers:** a process that is paused between the answer and the send, until its lease has
ended. It sends that one packet late. The receiver can refuse it by its epoch.
"""

from __future__ import annotations

from raftstore.gate import Gate, GateError
from raftstore.store.gateway_api import Node
from raftstore.system.bpf import NO_MAP
from raftstore.system.clock import SystemClock


class UserSpaceGate(Gate):
    """A gate that your own code asks before each packet. It needs no root rights. For example::

        super().__init__(node, gate=UserSpaceGate(node))
        ...
        if self.gate.allows(session_id):
            forward(packet)

    With it a `Gateway` tells the others that they may take its clients over when its lease has ended. So use it only if
    every packet passes through this process, and none without that question.
    """

    def __init__(self, node: Node) -> None:
        super().__init__(node.node_id, NO_MAP)  # Its deadline ends with the process, as the data path does.
        self.node = node

    def allows(self, session_id: str, epoch: int | None = None) -> bool:
        """Return whether a packet of this session may pass right now: `Node.owns` is true, and the gate is open.

        The answer comes from memory, and any thread may ask. Send the packet at once, and keep no answer for later.
        """
        return self.node.owns(session_id, epoch) and SystemClock.now_ns() < self.deadline_ns

    def is_attached(self) -> bool:
        """Return True, because there is no device that could lose this gate."""
        return True

    def _attach(self, device: str, use: str, programs: dict[str, str], **values: int) -> None:
        raise GateError(f"a UserSpaceGate cannot stop the packets of {device}; ask `allows`, or use the default gate")
