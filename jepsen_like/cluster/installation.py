"""Another installation of raftstore, such as an earlier release, to compare against in a benchmark."""

import subprocess
from dataclasses import dataclass
from pathlib import Path

ANSWER_WAIT_S = 60.0
_SAYS_VERSION = "raftstore, version "


@dataclass(frozen=True)
class Installation:
    """A virtual environment that has raftstore. Create it with `Installation.at`."""

    directory: str
    version: str

    @classmethod
    def at(cls, directory: str) -> Installation:
        """Ask the environment for its version. Raises ValueError, with the cause, if it has no raftstore."""
        unknown = cls(str(Path(directory).expanduser().absolute()), "")
        try:
            ended = subprocess.run(
                [*unknown.program, "--version"], capture_output=True, text=True, timeout=ANSWER_WAIT_S, check=False
            )
        except OSError, subprocess.TimeoutExpired:
            raise ValueError(f"{directory} is not a virtual environment: its bin/python does not run") from None
        if not ended.stdout.startswith(_SAYS_VERSION):
            raise ValueError(f"raftstore is not installed in {directory}")
        return cls(unknown.directory, ended.stdout.removeprefix(_SAYS_VERSION).strip())

    @property
    def name(self) -> str:
        """Its name in result tables."""
        return Path(self.directory).name

    @property
    def python(self) -> str:
        """The path of its interpreter."""
        return f"{self.directory}/bin/python"

    @property
    def program(self) -> list[str]:
        """The `raftstore` command. It imports nothing from the working directory or from PYTHONPATH."""
        return [self.python, "-I", "-m", "raftstore"]
