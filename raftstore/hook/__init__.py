"""The gateway that calls a program."""

from raftstore.hook.places import GatedPlace

__all__ = ["GatedPlace"]
