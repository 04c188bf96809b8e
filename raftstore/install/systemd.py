"""Asks systemd about the service of a node, and starts and stops it without waiting for ever."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from raftstore.install.machine import InstallError, Machine
from raftstore.system.programs import CommandError

SERVICE_START_S = 90.0  # until the API answers. That needs no other node.
SERVICE_STOP_S = 120.0  # The unit kills a node that has not stopped after 90 s.
_POLL_S = 0.25
_PROPERTIES = "ActiveState,SubState,UnitFileState,Job,NRestarts,InvocationID,NeedDaemonReload"


class ServiceState(NamedTuple):
    """What systemd says about the service."""

    active: str  # such as "active", "activating", "inactive" or "failed"
    is_restarting: bool  # whether it has ended, and systemd is about to start it again
    is_enabled: bool
    has_job: bool  # whether a start or a stop is queued or under way
    restarts: str
    run_id: str  # Each start has another one.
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

    def state(self) -> ServiceState:
        """Ask systemd. This needs no rights, and no unit."""
        said = self._run("systemctl", "show", f"--property={_PROPERTIES}", self.name)
        values = {name: value for name, _, value in (line.partition("=") for line in said.splitlines())}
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
        """Let systemd read its units again."""
        self._run("systemctl", "daemon-reload")

    def enable(self) -> None:
        """Let the node start at boot."""
        self._run("systemctl", "enable", self.name)

    def disable(self) -> None:
        """Let the node start at boot no more."""
        self._run("systemctl", "disable", self.name)

    def start(self) -> None:
        """Begin to start the node. `systemctl` itself would wait until the cluster is bootstrapped."""
        self.stop()  # An earlier failure would look like one of this start.
        self._run("systemctl", "start", "--no-block", self.name)

    def wait_until_started(self, answers: Callable[[], bool]) -> None:
        """Return when the node is ready or `answers`. Raises InstallError with its last words if it ends before."""
        end_s = time.monotonic() + SERVICE_START_S
        first = self.state()
        while (state := self.state()).active != "active":
            if state.is_down or state.is_restarting or (first.is_running and state.restarts != first.restarts):
                raise InstallError(f"{self.name} has ended{self._last_words()} Mend that, and type this again.")
            if state.is_running and answers():
                return
            if time.monotonic() > end_s:
                raise InstallError(
                    f"{self.name} is installed, but the node has not answered within {SERVICE_START_S:.0f} s. It goes "
                    f"on trying. See what it waits for: journalctl -u {self.name}"
                )
            time.sleep(_POLL_S)

    def stop(self) -> None:
        """Shut the node down gracefully, and return when its process has ended."""
        end_s = time.monotonic() + SERVICE_STOP_S
        if not self.state().is_down:
            self._run("systemctl", "stop", "--no-block", self.name)
        while not (state := self.state()).is_down:
            if time.monotonic() > end_s:
                raise InstallError(f"{self.name} has not stopped within {SERVICE_STOP_S:.0f} s. Type this again later.")
            time.sleep(_POLL_S)
        if state.active == "failed":
            self._run("systemctl", "reset-failed", self.name)

    def _last_words(self) -> str:
        """The journal also has the lines of earlier runs. systemd writes "Starting" before each."""
        command = f"journalctl -u {self.name}"
        with suppress(CommandError):
            journal = self._run(*command.split(), "--lines=50", "--output=cat", "--no-pager")
            for line in reversed(journal.rpartition("\nStarting ")[2].splitlines()):
                if line.startswith(("raftstore: ", "Error: ")):
                    return f": {line.partition(': ')[2].rstrip('.')}. `{command}` shows its log."
        return f", and `{command}` says why."
