"""Finds and removes what is left of a node's gate: its tc filters, its tcx links, and its pinned deadline.

**Why removing it lets no second gateway serve a client.** A closed gate drops everything, and a removed one drops
nothing. So it is removed only when the node has exited and nothing behind it could pass a client's packets:

- No device that it guards as a tunnel can carry packets. Either the device is gone along with its peers, or it
  is a tun device to which no process is attached.
- No socket listens on a port that it guards, so no VPN answers clients or decrypts their packets there.

Otherwise the whole gate stays, and stays closed. A VPN that is started afterwards is not a gateway of the cluster.
"""

import os
import re
import socket
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from raftstore.gate import FOR_GOOD, Gate
from raftstore.gate.links import pinned_links
from raftstore.gate.order import USES, show_filters
from raftstore.install.machine import locked
from raftstore.system.programs import run, which
from raftstore.system.steps import PlannedStep
from raftstore.wireguard.kernel.drop_counter import counter_pin_name
from raftstore.wireguard.kernel.gate_filters import gated_devices


class GateRemains:
    """The gate of a node that has exited, as it is in the network namespace of the calling thread."""

    def __init__(self, node_id: str, bpffs: str) -> None:
        self._node_id = node_id
        self._bpffs = bpffs
        self._pin = Path(bpffs, f"raftstore-{node_id}")
        self._is_open_for_good = False

    def shut(self) -> None:
        """End the last lease early. A gate that `--no-gate` has opened stays open, because nothing relies on it."""
        if os.path.exists(self._pin):
            gate = Gate.open(self._node_id, bpffs=self._bpffs, watch=True)
            self._is_open_for_good = gate.deadline_ns == FOR_GOOD
            if not self._is_open_for_good:
                with locked(_lock_of(self._pin), f"A process is still using the gate {self._pin}. Stop it first."):
                    gate.shut()

    def why_needed(self) -> str | None:
        """Return what could pass packets without the gate, or None."""
        if self._is_open_for_good:
            return None
        devices = gated_devices(self._bpffs, self._node_id)
        reasons = (filters.why_needed(each.use) for filters in devices for each in filters.ours)
        return next(filter(None, reasons), None)

    def steps(self) -> Iterator[PlannedStep]:
        """Yield the steps that remove the gate. Run them only if `why_needed` returned None."""
        for filters in gated_devices(self._bpffs, self._node_id):
            yield PlannedStep(f"remove the gate from {filters.device}", partial(filters.remove, filters.ours))
        if pins := self._pins():
            yield PlannedStep(f"remove {self._pin}", partial(_unpin, pins))

    def _pins(self) -> list[Path]:
        """Return the gate's leftover pins.

        The links of deleted devices are still pinned, and so is a program left over from a crash.
        """
        program = re.compile(rf"{self._pin.name}-(?:{USES})")
        programs = [path for path in self._pin.parent.glob(f"{self._pin.name}-*") if program.fullmatch(path.name)]
        # The deadline of a node with an id such as "vpn-tunnel" looks like a program of "vpn", but it has a lock.
        left = [path for path in programs if not _lock_of(path).exists()]
        left.append(self._pin.with_name(counter_pin_name(self._node_id)))
        return [path for path in (*left, self._pin, _lock_of(self._pin)) if os.path.exists(path)]


def attached_gates(bpffs: str) -> list[str]:
    """Return the names of the gates on this machine's devices, as far as this user can see them."""
    names: set[str] = set()
    devices = dict(socket.if_nameindex())
    with suppress(PermissionError):  # Any user may ask what `uninstall` would do.
        names.update(link.gate for link in pinned_links(bpffs) if link.device_number in devices)
    if which("tc") is None:  # A container's host need not have it. Then a node's gate is known only by its lock.
        with suppress(PermissionError, FileNotFoundError):
            names.update(re.findall(r"^raftstore-(.+)\+lock$", "\n".join(os.listdir(bpffs)), re.MULTILINE))
        return sorted(names)
    for device in re.findall(r"^qdisc clsact \S+ dev (\S+) ", run("tc", "qdisc", "show"), re.MULTILINE):
        filters = show_filters(device, "ingress") + show_filters(device, "egress")
        names.update(re.findall(rf" raftstore-(\S+)-(?:{USES}):", filters))
    return sorted(names)


def _lock_of(pin: Path) -> Path:
    return pin.with_name(f"{pin.name}+lock")


def _unpin(pins: list[Path]) -> None:
    for path in pins:
        if path.is_dir():
            path.rmdir()
        else:
            path.unlink(missing_ok=True)  # The step for its device may already have removed a link.
