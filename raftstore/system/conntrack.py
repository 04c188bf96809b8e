"""Reads how full the kernel's connection tracking table is, and words the advice.

Each network namespace counts its own entries, but the limit is the host's. Once any rule in a namespace uses NAT or a
connection's state, every connection needs an entry, and a full table drops new ones. That includes the machine's own.
"""

from pathlib import Path
from typing import NamedTuple

SYSCTLS = Path("/proc/sys/net/netfilter")
LIMIT_SYSCTL = "net.netfilter.nf_conntrack_max"
NEARLY_FULL_SHARE = 0.8  # A gateway and `doctor` warn when this part of the conntrack table is in use.
# The conntrack table counts as full from here on, because after an overflow the kernel evicts entries down to this.
FULL_SHARE = 0.95
RAISE_LIMIT = f"raise the sysctl {LIMIT_SYSCTL}"


class Usage(NamedTuple):
    """The entries of this network namespace, and their limit."""

    entries: int
    limit: int

    @property
    def share(self) -> float:
        """The part of the table that is in use."""
        return self.entries / self.limit


def read_usage() -> Usage | None:
    """Return None if the module is not loaded, the sysctls cannot be read, or there is no limit."""
    try:
        entries = int((SYSCTLS / "nf_conntrack_count").read_bytes())
        limit = int((SYSCTLS / "nf_conntrack_max").read_bytes())
    except OSError, ValueError:
        return None
    return Usage(entries, limit) if limit > 0 else None


def is_full() -> bool:
    """Return whether the table is full at this moment."""
    usage = read_usage()
    return usage is not None and usage.share >= FULL_SHARE


def about_table(limit: int, *, is_full: bool) -> str:
    """Describe a table that is full, or nearly. The text has no count, so that a warning is logged only once."""
    if is_full:
        return f"the conntrack table is full at {limit:,} entries, so new connections are dropped"
    return f"the conntrack table is nearly full, and at {limit:,} entries new connections will be dropped"


def how_to_raise(limit: int) -> str:
    """Return how to double the limit. A container cannot change it."""
    return f"run `sysctl -w {LIMIT_SYSCTL}={2 * limit}`, on the host if this is a container"


def how_to_move(node_id: str, *, is_floating: bool, to: str = "NODE") -> str:
    """Return how to move a gateway's clients. Both commands need a new connection to that gateway."""
    command = f"raftstore wireguard move --to {to}" if is_floating else f"raftstore drain --node {node_id}"
    return f"run `{command}`, or stop {node_id} from its console if it does not answer"
