"""Recognizes copies of the packaged OpenVPN scripts, and tells which release they are from.

A copy that nobody has edited has the checksum of a release. An edited one still has our header. Since 0.12.0 that names
the release which has last changed the script. Any other file is the operator's, and is neither touched nor judged.
"""

import hashlib
import re
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

from raftstore.hook.released_scripts import CHECKSUMS

HOOK = "hook"
SCRIPT_BYTES_MAX = 1 << 20  # Only this much of a file is read.

_RELEASE = re.compile(rb"^# raftstore-release: (\d{1,4})\.(\d{1,4})\.(\d{1,4})", re.MULTILINE)


class _Script(NamedTuple):
    release: tuple[int, int, int]  # as in the header of the packaged file
    header: bytes  # a pattern for the first comment of every release
    has_checks: bytes = b""  # a word that came with the checks of 0.11.0, if logins depend on this script


SCRIPTS = {
    HOOK: _Script(
        (0, 12, 0), rb"For `raftstore run --hook`: (lists and )?stops clients of OpenVPN", b"describe_instance"
    ),
    "client-connect": _Script((0, 12, 0), rb".*`client-connect`.* this gateway owns its session", b"Raftstore-Login"),
    "client-disconnect": _Script((0, 12, 0), rb".*`client-disconnect`.*: (detaches a client's|gives the) session"),
    "check-password": _Script((0, 12, 0), rb"OpenVPN `auth-user-pass-verify` script: runs your password check"),
}


class Age(Enum):
    """How a copy compares with the packaged script."""

    CURRENT = auto()  # or newer, after a rollback
    OUTDATED = auto()
    UNSAFE = auto()  # It admits clients without the checks of 0.11.0.


class Copy(NamedTuple):
    """One of our scripts on this machine."""

    name: str  # in SCRIPTS
    path: Path
    age: Age
    is_released: bool  # whether it is exactly as an earlier release has shipped it

    def problem(self) -> str:
        """Return what is wrong with a copy that is not current, and what to do."""
        example = f"openvpn/{self.name}"
        printed = f"what `raftstore example {example}` prints"
        if self.is_released:
            remedy = f"Run `raftstore install` again, or replace it with {printed}"
        else:
            remedy = f"Replace it with {printed}, and repeat your edits"
        if self.age is Age.UNSAFE:
            return f"{self.path} is from before 0.11.0 and lacks its checks, so nobody is admitted. {remedy}"
        return f"{self.path} is from an earlier release. {remedy}"


def recognize(name: str, path: Path) -> Copy | None:
    """Return the file as a copy of this script, or None if it is something else or cannot be read."""
    try:
        if not path.is_file():
            return None
        with path.open("rb") as file:
            text = file.read(SCRIPT_BYTES_MAX)
    except OSError:
        return None
    script = SCRIPTS[name]
    is_released = hashlib.sha256(text).hexdigest() in CHECKSUMS[name]
    if not is_released and not re.search(rb"^# " + script.header, text, re.MULTILINE):
        return None
    if release := _RELEASE.search(text):
        age = Age.OUTDATED if tuple(map(int, release.groups())) < script.release else Age.CURRENT
    else:
        age = Age.OUTDATED if script.has_checks in text else Age.UNSAFE
    return Copy(name, path, age, is_released)


def places_beside(hook: Path) -> dict[str, Path]:
    """Return where each script is, if the hook is here."""
    return {name: hook if name == HOOK else hook.with_name(name) for name in SCRIPTS}


def copies_beside(hook: Path) -> list[Copy]:
    """Return the hook and our other scripts in its directory, or nothing if the hook is not ours."""
    if recognize(HOOK, hook) is None:
        return []
    return list(filter(None, (recognize(name, path) for name, path in places_beside(hook).items())))
