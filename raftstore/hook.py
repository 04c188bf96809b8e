"""The public names of `raftstore run --hook`. They live in `raftstore.gateway`."""

from raftstore.gateway.hook import NOT_ACQUIRED, PAGE, PROGRAMS_AT_ONCE, RELEASE_TRIES, GatedPlace, Hook
from raftstore.gateway.hook_program import HookError, HookMissingError

__all__ = [
    "NOT_ACQUIRED",
    "PAGE",
    "PROGRAMS_AT_ONCE",
    "RELEASE_TRIES",
    "GatedPlace",
    "Hook",
    "HookError",
    "HookMissingError",
]
