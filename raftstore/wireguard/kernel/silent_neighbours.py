"""Notices that packets for the clients of other gateways do not get there, because `inner` is no common LAN.

The gateway that serves a client answers ARP and NDP for it, even while the client sleeps. So a neighbour entry for a
client fails only if that gateway is out of reach, or if there is none. Clients to which nobody sends prove nothing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from raftstore.system import error_texts
from raftstore.system.programs import run
from raftstore.wireguard.kernel import state as kernel

SILENT_POLLS = 2  # An entry must have failed at so many looks in a row, because a client may just be moving.
ASKED_AGAIN_MAX = 64  # So many addresses are watched for which no gateway has answered ARP or NDP.


class SilentNeighbours:
    """Watches the neighbour entries of the device `inner`. The methods block."""

    def __init__(self, inner: str) -> None:
        self._inner = inner
        self._failures: Counter[str] = Counter()

    def is_asking(self) -> bool:
        """Return whether the last `confirm` has let the kernel ask. An answer to that is no notification."""
        return bool(self._failures)

    def failed(self) -> list[str]:
        """Ask the kernel for which addresses it has got no answer."""
        entries = kernel.ip_json("neigh", "show", "dev", self._inner, "nud", "failed", "nud", "incomplete")
        return [entry["dst"] for entry in entries]

    def confirm(self, failed: Iterable[str]) -> list[str]:
        """Let the kernel ask again for these addresses, and return those that have failed at the last looks too."""
        silent = sorted(failed)[:ASKED_AGAIN_MAX]
        self._failures = Counter({address: self._failures[address] + 1 for address in silent})
        if silent:  # An old release of `ip` does not know `use`. Then only the clients' packets make the kernel ask.
            lines = (f"neigh replace {address} dev {self._inner} nud none use" for address in silent)
            run("ip", "-force", "-batch", "-", text="\n".join(lines), ignore=error_texts.ANY_ERROR)
        return [address for address, polls in self._failures.items() if polls >= SILENT_POLLS]
