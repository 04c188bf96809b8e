"""The public name for where `raftstore run --hook` attaches the gate. It lives in `raftstore.gateway`."""

from raftstore.gateway.hook_places import GatedPlace

__all__ = ["GatedPlace"]
