"""Makes the text of the systemd unit for one Python, and tells whether a unit on the machine is one of these."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from raftstore import deploy
from raftstore.install.machine import InstallError, Machine
from raftstore.install.record import checksum
from raftstore.service.options import RunOptions

_HEADER = "# `raftstore install` has written this file. Put your own settings into: systemctl edit raftstore@\n"
_PLAIN_WORD = re.compile(r"[\w/.:@+=,-]+", re.ASCII)
_INSTALL_ANEW = "/usr/bin/python3 -m venv /opt/raftstore && /opt/raftstore/bin/pip install WHEEL"


def unit_text(machine: Machine, options: RunOptions, writable: Iterable[Path]) -> bytes:
    """Return the unit that runs the node with this machine's Python. Raises InstallError if systemd could not."""
    _check_programs(machine, options)
    arguments = " ".join(_quoted(word.replace("$", "$$")) for word in options.words())
    # -I keeps the working directory and the environment from choosing which code runs as root.
    command = f"{_quoted(str(machine.python))} -I -m raftstore run --node %i --log-format json {arguments}".rstrip()
    _comment, _, packaged = deploy.text(deploy.UNIT).partition("\n\n")
    lines = []
    for line in packaged.splitlines():
        lines.append(f"ExecStart={command}" if line.startswith("ExecStart=") else line)
        if line.startswith("ReadWritePaths="):  # With the dash, a directory in /run may be missing after a boot.
            lines += [f"ReadWritePaths={_quoted(f'-{path}')}" for path in writable]
    return _signed("".join(f"\n{line}" for line in lines).encode() + b"\n")


def is_written_by_install(text: bytes) -> bool:
    """Return whether `install` has written this unit, even if somebody has edited it since."""
    return text.startswith(_HEADER.encode())


def is_replaceable(text: bytes) -> bool:
    """Return whether nobody's work is lost with this unit: it is as `install` wrote it, or as the package has it."""
    return text in (_signed(text.split(b"\n", 2)[-1]), deploy.text(deploy.UNIT).encode())


def _signed(body: bytes) -> bytes:
    return f"{_HEADER}# SHA-256 of the rest: {checksum(body)}\n".encode() + body


def _quoted(word: str) -> str:
    if not word.isprintable():
        raise InstallError(f"{word!r} has a character that no systemd unit can hold. Choose another name.")
    if _PLAIN_WORD.fullmatch(word):
        return word
    return '"' + word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%") + '"'


def _check_programs(machine: Machine, options: RunOptions) -> None:
    for path in (machine.python, *machine.libraries):
        if hidden := machine.hidden_part(path):
            raise InstallError(
                f"This raftstore needs {path}, but the service cannot see {hidden}. Install it elsewhere, with the "
                f"system's Python: {_INSTALL_ANEW}"
            )
    if re.search(r"""["'\\$]""", str(machine.python)):
        raise InstallError(
            f"systemd cannot run {machine.python}, because of a quote, backslash or dollar sign. Install raftstore "
            f"elsewhere: {_INSTALL_ANEW}"
        )
    for program in filter(None, (options.hook, options.announce)):
        if hidden := machine.hidden_part(Path(program)):
            raise InstallError(f"The service cannot see {hidden}. Move {program} to {machine.directory}, for example.")
