"""Audit events for the page tests."""

from typing import Any

T0 = 1_800_000_000_000
BLANK = {"to_state": "ATTACHED", "from_state": "ATTACHED", "session_id": None, "asked_by": None, "detail": None}


def event(kind: str, at_s: float, node: str = "vpn-1", **fields: Any) -> dict[str, Any]:
    found = {**BLANK, "event": kind, "wall_ms": T0 + round(at_s * 1000), "node": node, "op": "reattach"}
    return found | {"at_ms": round(at_s * 1000), "owner": node, "epoch": 1, "state_version": 1, "reason": None} | fields
