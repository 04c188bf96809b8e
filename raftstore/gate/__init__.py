"""Stops the kernel from forwarding packets once this node's lease expires, even if the node hangs or crashes.

A VPN such as WireGuard forwards packets in the kernel or in a separate process, and neither calls `owns()`. A node that
is paused or killed cannot remove its sessions from there, so two gateways could end up serving one client. A `Gate`
lets packets through only until a deadline. The deadline is an absolute time on CLOCK_BOOTTIME, the clock that also
measures the node's lease. Small BPF programs on the network devices compare it with the current time for each packet,
so no process has to react in time.

**Callers must follow these rules:**

1. Attach the gate to a device before the device gets its first peer, and reattach it whenever `is_attached` is false.
2. Read the lease's expiry time. Then remove the peers of all sessions that this node does not own, because others may
   have taken them over. Only then call `open_until`.
3. Never compute the deadline from a later clock reading. If the process is paused between the read and the write, it
   then writes a time in the past, which is harmless. The kernel sees either the old deadline or the new one, because an
   aligned eight-byte write is atomic.
4. For a graceful shutdown, stop renewing the deadline, call `shut`, and only then tell the cluster that this node is
   leaving.

**What outlives this process:** the deadline, which is pinned in a bpffs, and the programs, which stay attached to the
devices. A restarted process finds the old deadline, which remains in force until `open_until` is called.
`attach_tunnel` and the related methods replace the old programs without letting a packet slip through.

**The gate must run first,** because an earlier program could accept a packet. So each program is a `tc` filter with
priority 1 and, since Linux 6.6, also the first tcx program of its device. Only a running process can restore that
order. A program that gets ahead of the gate after the last `is_attached` therefore stays ahead if the node dies.
"""

from raftstore.gate.gate import FOR_GOOD, OPEN_MAX_NS, DeviceMissingError, Gate, find_obstacle, try_out
from raftstore.gate.gate import HOSTS_MAX as HOSTS_MAX
from raftstore.gate.gate import Passage as Passage
from raftstore.gate.gate import use_of_hosts as use_of_hosts
from raftstore.gate.gate import use_of_range as use_of_range
from raftstore.system.bpf import BpfDeniedError, GateError

__all__ = [
    "FOR_GOOD",
    "OPEN_MAX_NS",
    "BpfDeniedError",
    "DeviceMissingError",
    "Gate",
    "GateError",
    "find_obstacle",
    "try_out",
]
