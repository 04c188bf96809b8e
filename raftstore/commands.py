"""Backward-compatible aliases for names that have moved to `raftstore.system.programs`."""

from raftstore.system.programs import CommandError, ask_device, run, which

__all__ = ["CommandError", "ask_device", "run", "which"]
