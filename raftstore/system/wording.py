"""Formats numbers with their nouns or units, for user-facing messages."""

from collections.abc import Iterable, Sequence


def counted(count: int, singular: str, plural: str | None = None) -> str:
    """Return a phrase such as "1 session" or "2 sessions". Pass `plural` if adding an s is not enough."""
    return f"{count} {singular if count == 1 else plural or singular + 's'}"


def listed(names: Iterable[str], conjunction: str = "and") -> str:
    """Return a phrase such as "A", "A and B" or "A, B and C". Without names it is empty."""
    every = list(names)
    return f"{', '.join(every[:-1])} {conjunction} {every[-1]}" if len(every) > 1 else "".join(every)


def sessions_wait(count: int) -> str:
    """Return "N sessions are waiting", with the verb in agreement."""
    return "1 session is waiting" if count == 1 else f"{count} sessions are waiting"


def stop_vpn_first(node_id: str) -> str:
    """The warning to add when suggesting a failover for a node that may not have a gate."""
    return f"If {node_id} is a gateway without a gate, stop its VPN first."


def are_drained(node_ids: Sequence[str]) -> str:
    """Return "A and B are drained", with the verb in agreement."""
    return f"{listed(node_ids)} {'is' if len(node_ids) == 1 else 'are'} drained"


def is_a_witness(node_id: str) -> str:
    """Return "A is a witness", without repeating a name that already says so, as the default name does."""
    return f"{node_id} only votes" if "witness" in node_id.lower() else f"{node_id} is a witness"


def undrain_first(node_ids: Sequence[str]) -> str:
    """Explain a failover that was refused because only these drained nodes are up."""
    advice = f"Run `raftstore undrain --node {node_ids[0]}`, and try again"
    return f"no node can take sessions, because {are_drained(node_ids)}. {advice}"


def byte_size(count: int | None) -> str:
    """A number of bytes in a unit that is easy to read."""
    if count is None:
        return "-"
    for unit, size in (("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if count >= size:
            return f"{count / size:.{1 if count < 100 * size else 0}f} {unit}"
    return f"{count} B"
