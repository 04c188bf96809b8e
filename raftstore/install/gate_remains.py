"""Finds and removes what is left of a node's gate: its tc filters, and its pinned deadline.

**Why removing it lets no second gateway serve a client.** A shut gate drops everything, and a removed one nothing. So
it goes only when the node has ended and nothing is left behind it that could pass a client's packets:

- No device that it guards as a tunnel can carry packets. Either the device is gone and has taken its peers along, or it
  is a tun device to which no process is attached.
- No socket listens at a port that it guards, so no VPN answers clients or unpacks their packets there.

Otherwise all of it stays, and stays shut. A VPN that somebody starts afterwards is no gateway of the cluster.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

from raftstore.gate import FOR_GOOD, Gate
from raftstore.install.machine import locked
from raftstore.system import error_texts
from raftstore.system.programs import run, which
from raftstore.system.steps import PlannedStep
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.inspection import is_port_in_use

_TUNNEL = "tunnel"
_USES = rf"{_TUNNEL}|(?:udp|tcp)-\d+|[0-9a-f_]+_\d+"  # as `Gate` names its programs


class _Filter(NamedTuple):
    direction: str
    handle: str
    use: str


class GateRemains:
    """The gate of a node that has ended, as it is in the network namespace of the calling thread."""

    def __init__(self, node_id: str, bpffs: str) -> None:
        self._node_id = node_id
        self._bpffs = bpffs
        self._pin = Path(bpffs, f"raftstore-{node_id}")
        self._is_open_for_good = False

    def shut(self) -> None:
        """End the last lease early. A gate that `--no-gate` has opened stays open, because nobody counts on it."""
        if os.path.exists(self._pin):
            gate = Gate.open(self._node_id, bpffs=self._bpffs, watch=True)
            self._is_open_for_good = gate.deadline_ns == FOR_GOOD
            if not self._is_open_for_good:
                with locked(_lock_of(self._pin), f"A process still uses the gate {self._pin}. Stop it first."):
                    gate.shut()

    def why_needed(self) -> str | None:
        """Return what could pass packets without the gate, or None."""
        if self._is_open_for_good:
            return None
        for device in _devices():
            for use in dict.fromkeys(found.use for found in self._filters(device)[0]):
                protocol, _, port = use.partition("-")
                if use == _TUNNEL and (kernel.has_link(device) or kernel.links()[device].kind != "tun"):
                    return f"the device {device} may still have clients"
                if port and is_port_in_use("udp" if protocol == "udp" else "tcp", int(port)):
                    return f"a program still listens at {protocol.upper()} port {port}"
        return None

    def steps(self) -> Iterator[PlannedStep]:
        """Yield the steps that remove the gate. Take them only if `why_needed` has found nothing."""
        for device in _devices():
            ours, count = self._filters(device)
            if ours:
                places = (f"dev {device} {each.direction} prio 1 handle {each.handle} protocol all" for each in ours)
                lines = [f"filter del {place} bpf" for place in places]
                if len(ours) == count:  # Nobody else has a use for the qdisc, which takes its filters along.
                    lines = [f"qdisc del dev {device} clsact"]
                yield PlannedStep(
                    f"remove the gate from {device}", partial(run, "tc", "-batch", "-", text="\n".join(lines))
                )
        if pins := self._pins():
            yield PlannedStep(f"remove {self._pin}", partial(_unpin, pins))

    def _filters(self, device: str) -> tuple[list[_Filter], int]:
        """Return our filters on a device, and how many it has in all."""
        ours = []
        count = 0
        for direction in ("ingress", "egress"):
            shown = run("tc", "filter", "show", "dev", device, direction, ignore=error_texts.NO_DEVICE)
            found = re.findall(rf" handle (0x\w+) raftstore-{self._node_id}-({_USES}):", shown)
            ours += [_Filter(direction, handle, use) for handle, use in found]
            # Each priority has a heading, and each of its filters a line that goes on after the chain.
            count += len(re.findall(r"^filter .* chain \d+ +\S", shown, re.MULTILINE))
        return ours, count

    def _pins(self) -> list[Path]:
        """A process that died while it attached a program has left that one pinned too."""
        program = re.compile(rf"{self._pin.name}-(?:{_USES})")
        programs = [path for path in self._pin.parent.glob(f"{self._pin.name}-*") if program.fullmatch(path.name)]
        # The deadline of a node with an id such as "vpn-tunnel" looks like a program of "vpn", but it has a lock.
        left = [path for path in programs if not _lock_of(path).exists()]
        return [path for path in (*left, self._pin, _lock_of(self._pin)) if os.path.exists(path)]


def _lock_of(pin: Path) -> Path:
    return pin.with_name(f"{pin.name}+lock")


def _devices() -> list[str]:
    return [name for _, name in socket.if_nameindex()] if which("tc") else []


def _unpin(pins: list[Path]) -> None:
    for path in pins:
        if path.is_dir():
            path.rmdir()
        else:
            path.unlink()
