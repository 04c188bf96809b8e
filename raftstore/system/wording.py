"""Numbers in the words of messages for people, with their nouns or units."""

from __future__ import annotations


def counted(count: int, singular: str, plural: str | None = None) -> str:
    """Return such as "1 session" or "2 sessions". Give `plural` if adding an s is not enough, as with a verb."""
    return f"{count} {singular if count == 1 else plural or singular + 's'}"


def sessions_wait(count: int) -> str:
    """Say in good grammar that so many sessions wait."""
    return "1 session waits" if count == 1 else f"{count} sessions wait"


def stop_vpn_first(node_id: str) -> str:
    """The warning that goes with the advice of a failover, if it is not known whether the node has a gate."""
    return f"If {node_id} is a gateway without a gate, stop its VPN first."


def byte_size(count: int | None) -> str:
    """A number of bytes in a unit that is easy to read."""
    if count is None:
        return "-"
    for unit, size in (("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if count >= size:
            return f"{count / size:.{1 if count < 100 * size else 0}f} {unit}"
    return f"{count} B"
