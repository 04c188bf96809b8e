"""Finds the line of the program that a warning should point to."""

import sys
from types import FrameType


def level_of_caller() -> int:
    """Return the `stacklevel` of the first frame outside raftstore, so that the warning points to the user's line."""
    level = 1
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_globals.get("__name__", "").partition(".")[0] == "raftstore":
        level += 1
        frame = frame.f_back
    return level
