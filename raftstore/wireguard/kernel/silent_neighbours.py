"""Detects that packets for other gateways' clients are not delivered, because `inner` is not a shared LAN.

The gateway that serves a client answers ARP and NDP for it, even while the client is asleep. So a client's neighbour
entry fails only if that gateway is unreachable, or if there is none. Clients that get no traffic prove nothing.
"""

from collections import Counter
from collections.abc import Iterable

from raftstore.system import error_texts
from raftstore.system.programs import run
from raftstore.wireguard.kernel import state as kernel

SILENT_POLLS = 2  # An entry must fail in this many consecutive polls, because a client may just be moving.
ASKED_AGAIN_MAX = 64  # The most addresses to watch for which no gateway has answered ARP or NDP.


class SilentNeighbours:
    """Watches the neighbour entries on `inner`. The methods block."""

    def __init__(self, inner: str) -> None:
        self._inner = inner
        self._failures: Counter[str] = Counter()

    def is_asking(self) -> bool:
        """Return whether the last `confirm` made the kernel probe. A reply to that triggers no notification."""
        return bool(self._failures)

    def failed(self) -> list[str]:
        """Return the addresses that the kernel has failed to resolve."""
        entries = kernel.ip_json("neigh", "show", "dev", self._inner, "nud", "failed", "nud", "incomplete")
        return [entry["dst"] for entry in entries]

    def confirm(self, failed: Iterable[str]) -> list[str]:
        """Make the kernel probe these addresses again, and return those that also failed in the previous polls."""
        silent = sorted(failed)[:ASKED_AGAIN_MAX]
        self._failures = Counter({address: self._failures[address] + 1 for address in silent})
        if silent:  # Old versions of `ip` lack `use`. There, only client packets make the kernel probe.
            lines = (f"neigh replace {address} dev {self._inner} nud none use" for address in silent)
            run("ip", "-force", "-batch", "-", text="\n".join(lines), ignore=error_texts.ANY_ERROR)
        return [address for address, polls in self._failures.items() if polls >= SILENT_POLLS]
