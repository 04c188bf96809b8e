"""How the audit event of a move names the session's previous owner.

A move is any transition that changes the owner, including a login that begins a new life at another node. The name is
in the event's `detail`. A new column would do too, but earlier releases and auditors' own programs could then no longer
verify a trail.

    event                          detail
    one with the reason TRANSFER   vpn-1
    any other, from level 6 on     previous_owner=vpn-1 TRANSPORT_ID     The id is absent without a binding.
    any other, below level 6       TRANSPORT_ID                          The hash chain covers it, so it stays as it is.
"""

from collections.abc import Mapping
from typing import Any, Final

PREVIOUS_OWNER_LEVEL: Final = 6  # Below this level, only the event of a transfer names the previous owner.

_PREFIX: Final = "previous_owner="
_MAY_MOVE: Final = ("OwnerChanged", "Revived")


def with_previous_owner(detail: str | None, node_id: str) -> str:
    """Return the detail for a move away from this node, other than a transfer."""
    return f"{_PREFIX}{node_id}" if detail is None else f"{_PREFIX}{node_id} {detail}"


def previous_owner_in(event: Mapping[str, Any]) -> str | None:
    """Return the node from which the event moves its session, or None if it is no move or does not say."""
    detail = event.get("detail")
    if event["event"] not in _MAY_MOVE or not isinstance(detail, str):
        return None
    if event["reason"] == "TRANSFER":
        return detail
    return detail.removeprefix(_PREFIX).partition(" ")[0] if detail.startswith(_PREFIX) else None
