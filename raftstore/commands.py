"""The names under which an earlier release offered what lives in `raftstore.system.programs`."""

from raftstore.system.programs import CommandError, ask_device, run, which

__all__ = ["CommandError", "ask_device", "run", "which"]
