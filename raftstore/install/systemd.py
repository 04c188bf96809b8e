"""The systemd service of a node: its state, its start and stop, and the text of its unit.

Every wait here is bounded. The unit is generated for one Python, and has a checksum so that a later call can detect
edits.
"""

import grp
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raftstore import deploy
from raftstore.install.machine import InstallError, Machine
from raftstore.install.record import checksum
from raftstore.service.options import RunOptions
from raftstore.system.polling import Polling
from raftstore.system.programs import CommandError

# How long `install` waits for the API, which needs no other node. It then fails, and the service keeps trying.
SERVICE_START_S = 90.0
# How long `uninstall` waits for the node to stop. It then fails, leaving the kernel state as is. The unit kills the
# node after 90 s.
SERVICE_STOP_S = 120.0
_POLL_S = 0.25
_PROPERTIES = "ActiveState,SubState,UnitFileState,Job,NRestarts,InvocationID,NeedDaemonReload"

_HEADER = "# `raftstore install` has written this file. Put your own settings into: systemctl edit raftstore@\n"
_PLAIN_WORD = re.compile(r"[\w/.:@+=,-]+", re.ASCII)
_REINSTALL = '"Deployment" in the manual shows how.'


class ServiceState(NamedTuple):
    """What systemd says about the service."""

    active: str  # such as "active", "activating", "inactive" or "failed"
    is_restarting: bool  # whether it has exited, and systemd is about to start it again
    is_enabled: bool
    has_job: bool  # whether a start or a stop is queued or under way
    restarts: str
    run_id: str  # changes with each start
    needs_reload: bool

    @property
    def is_running(self) -> bool:
        """Whether the node runs. It is "activating" until the cluster is bootstrapped and has a majority."""
        return self.active in ("active", "activating", "reloading") and not self.is_restarting

    @property
    def is_down(self) -> bool:
        """Whether no process of the service runs, and none is about to."""
        return self.active in ("inactive", "failed") and not self.has_job


class Service:
    """The service of one node."""

    def __init__(self, machine: Machine, node_id: str) -> None:
        self.name = f"raftstore@{node_id}"
        self._run = machine.run
        self._has_systemd = machine.has_systemd

    def state(self) -> ServiceState:
        """Ask systemd. This works without privileges, and without a unit. Without systemd, the service is down."""
        output = self._run("systemctl", "show", f"--property={_PROPERTIES}", self.name) if self._has_systemd else ""
        values = {name: value for name, _, value in (line.partition("=") for line in output.splitlines())}
        return ServiceState(
            active=values.get("ActiveState", "inactive"),
            is_restarting=values.get("SubState", "").startswith("auto-restart"),
            is_enabled=values.get("UnitFileState") == "enabled",
            has_job=values.get("Job", "") not in ("", "0"),
            restarts=values.get("NRestarts", "0"),
            run_id=values.get("InvocationID", ""),
            needs_reload=values.get("NeedDaemonReload") == "yes",
        )

    def reload(self) -> None:
        """Reload systemd's units."""
        self._run("systemctl", "daemon-reload")

    def enable(self) -> None:
        """Start the node at boot."""
        self._run("systemctl", "enable", self.name)

    def disable(self) -> None:
        """Stop starting the node at boot."""
        self._run("systemctl", "disable", self.name)

    def start(self) -> None:
        """Start the node without waiting. By default `systemctl` would wait until the cluster is bootstrapped."""
        self.stop()  # An earlier failure would look like a failure of this start.
        self._run("systemctl", "start", "--no-block", self.name)

    def wait_until_started(self, answers: Callable[[], bool]) -> None:
        """Return when the node is ready or `answers`. Raises InstallError with its last error if it exits first."""
        polling = Polling(SERVICE_START_S, _POLL_S)
        first = self.state()
        while (state := self.state()).active != "active":
            if state.is_down or state.is_restarting or (first.is_running and state.restarts != first.restarts):
                raise InstallError(f"{self.name} exited{self._last_error()} Fix that, and run this again.")
            if state.is_running and answers():
                return
            if not polling.pause_blocking():
                raise InstallError(
                    f"{self.name} is installed, but the node has not answered within {SERVICE_START_S:.0f} s. It keeps "
                    f"trying. To see what it is waiting for, run: journalctl -u {self.name}"
                )

    def stop(self) -> None:
        """Shut the node down gracefully, and return when its process has exited."""
        polling = Polling(SERVICE_STOP_S, _POLL_S)
        if not self.state().is_down:
            self._run("systemctl", "stop", "--no-block", self.name)
        while not (state := self.state()).is_down:
            if not polling.pause_blocking():
                raise InstallError(f"{self.name} has not stopped within {SERVICE_STOP_S:.0f} s. Run this again later.")
        if state.active == "failed":
            self._run("systemctl", "reset-failed", self.name)

    def _last_error(self) -> str:
        """Describe why the last run of the service has failed.

        The journal also has the lines of earlier runs. systemd writes "Starting" before each.
        """
        command = f"journalctl -u {self.name}"
        with suppress(CommandError):
            journal = self._run(*command.split(), "--lines=50", "--output=cat", "--no-pager")
            for line in reversed(journal.rpartition("\nStarting ")[2].splitlines()):
                if line.startswith(("raftstore: ", "Error: ")):
                    return f": {line.partition(': ')[2].rstrip('.')}. `{command}` shows its log."
        return f", and `{command}` says why."


def unit_text(
    machine: Machine, options: RunOptions, writable: Iterable[Path], needed: Iterable[Path], group: str = ""
) -> bytes:
    """Return the unit that runs the node with this machine's Python. Raises InstallError if systemd could not.

    The node starts only after the file systems of the `needed` directories are mounted. It becomes a member of
    `group`, because a process without CAP_CHOWN can give its socket only to a group that it is in.
    """
    _check_programs(machine, options)
    arguments = " ".join(_quoted(word.replace("$", "$$")) for word in options.words())
    # -I keeps the working directory and the environment from choosing which code runs as root.
    command = f"{_quoted(str(machine.python))} -I -m raftstore run --node %i --log-format json {arguments}".rstrip()
    _comment, _, packaged = deploy.text(deploy.UNIT).partition("\n\n")
    lines = []
    for line in packaged.splitlines():
        if line.startswith("RequiresMountsFor="):
            lines += [f"RequiresMountsFor={_quoted(str(path))}" for path in needed]
            continue
        lines.append(f"ExecStart={command}" if line.startswith("ExecStart=") else line)
        if line.startswith("ReadWritePaths="):  # With the dash, a directory in /run may be missing after a boot.
            lines += [f"ReadWritePaths={_quoted(f'-{path}')}" for path in writable]
        if line.startswith("CapabilityBoundingSet=") and group:
            lines.append(f"SupplementaryGroups={_group_word(group)}")
    return _signed("".join(f"\n{line}" for line in lines).encode() + b"\n")


def is_written_by_install(text: bytes) -> bool:
    """Return whether `install` has written this unit, even if it has been edited since."""
    return text.startswith(_HEADER.encode())


def is_replaceable(text: bytes) -> bool:
    """Return whether replacing this unit loses no edits: it is exactly as `install` wrote it, or as packaged."""
    return text in (_signed(text.split(b"\n", 2)[-1]), deploy.text(deploy.UNIT).encode())


def _signed(body: bytes) -> bytes:
    return f"{_HEADER}# SHA-256 of the rest: {checksum(body)}\n".encode() + body


def _quoted(word: str) -> str:
    if not word.isprintable():
        raise InstallError(f"{word!r} contains a character that is not allowed in a systemd unit. Choose another name.")
    if _PLAIN_WORD.fullmatch(word):
        return word
    return '"' + word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%") + '"'


def _group_word(name: str) -> str:
    """systemd does not unquote groups, so a name such as "domain users" is replaced with its number."""
    return name if _PLAIN_WORD.fullmatch(name) else str(grp.getgrnam(name).gr_gid)


def _check_programs(machine: Machine, options: RunOptions) -> None:
    for path in (machine.python, *machine.libraries):
        if hidden := machine.hidden_part(path):
            raise InstallError(
                f"This raftstore needs {path}, but the service cannot see {hidden}. Install it elsewhere, such as in "
                f"/opt/raftstore, with a Python from /opt or /usr. {_REINSTALL}"
            )
    if re.search(r"""["'\\$]""", str(machine.python)):
        raise InstallError(
            f"systemd cannot run {machine.python}, because of a quote, backslash or dollar sign. Install raftstore "
            f"elsewhere, such as in /opt/raftstore. {_REINSTALL}"
        )
    for program in filter(None, (options.hook, options.announce)):
        if hidden := machine.hidden_part(Path(program)):
            raise InstallError(f"The service cannot see {hidden}. Move {program} to {machine.directory}, for example.")
