"""Plans the OpenVPN scripts, which belong to the release. It never changes one that is edited, or is not ours."""

import os
from pathlib import Path
from typing import NamedTuple

from raftstore import deploy
from raftstore.hook.scripts import HOOK, Age, copies_beside, places_beside
from raftstore.install.files import WantedFile
from raftstore.install.machine import Machine

EXECUTABLE = 0o755  # OpenVPN may run them as another user.


class ScriptChanges(NamedTuple):
    """The scripts to write, and a note on each outdated one that has to stay."""

    files: list[WantedFile]
    notes: list[str]


def is_packaged_hook(hook: str, machine: Machine) -> bool:
    """Return whether this is the path at which `install` puts the hook for OpenVPN."""
    path = Path(hook)
    return path.name == HOOK and os.path.realpath(path.parent) == os.path.realpath(machine.directory)


def plan_scripts(hook: str | None, machine: Machine) -> ScriptChanges:
    """Return what brings the scripts to the current release: those beside the hook, and those that it may wrap."""
    changes = ScriptChanges([], [])
    if hook is None:
        return changes
    usual = machine.directory / HOOK
    copies = copies_beside(usual)
    if not is_packaged_hook(hook, machine):
        copies += copies_beside(Path(hook))
    elif copies or not os.path.lexists(usual):
        missing = {name: path for name, path in places_beside(usual).items() if not os.path.lexists(path)}
        changes.files.extend(_packaged(name, path) for name, path in missing.items())
    for copy in copies:
        if copy.age is Age.CURRENT:
            continue
        if copy.is_released and not copy.path.is_symlink():
            changes.files.append(_packaged(copy.name, copy.path))
        else:
            why = "it is a symlink" if copy.is_released else "it was edited on this machine"
            changes.notes.append(f"{copy._replace(is_released=False).problem()}. It is kept, because {why}.")
    return changes


def _packaged(name: str, path: Path) -> WantedFile:
    return WantedFile(path, deploy.path(f"openvpn/{name}").read_bytes(), EXECUTABLE)
