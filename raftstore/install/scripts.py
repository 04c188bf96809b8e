"""Plans the OpenVPN scripts, which belong to the release. It never changes one that is not ours to change."""

import os
from pathlib import Path
from typing import NamedTuple

from raftstore import deploy
from raftstore.hook.scripts import HOOK, Age, Copy, copies_beside, places_beside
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
        known = {os.path.realpath(copy.path) for copy in copies}  # The path of the hook may be that of a link's target.
        copies += [copy for copy in copies_beside(Path(hook)) if os.path.realpath(copy.path) not in known]
    elif copies or not os.path.lexists(usual):
        missing = {name: path for name, path in places_beside(usual).items() if not os.path.lexists(path)}
        changes.files.extend(_packaged(name, path) for name, path in missing.items())
    for copy in copies:
        if copy.age is Age.CURRENT:
            continue
        if why := _why_kept(copy):
            changes.notes.append(f"{copy._replace(is_released=False).problem()}. It is kept, because {why}.")
        else:
            changes.files.append(_packaged(copy.name, copy.path))
    return changes


def _why_kept(copy: Copy) -> str | None:
    if not copy.is_released:
        return "it was edited on this machine"
    if copy.path.is_symlink():
        return "it is a symlink"
    if os.statvfs(copy.path).f_flag & os.ST_RDONLY:
        return "its file system is read-only"
    return None


def _packaged(name: str, path: Path) -> WantedFile:
    return WantedFile(path, deploy.path(f"openvpn/{name}").read_bytes(), EXECUTABLE)
