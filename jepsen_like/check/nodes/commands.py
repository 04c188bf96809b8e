"""The user's two command lines: one starts a node, the other a client."""

import os
import re
import shlex
import shutil
from collections.abc import Mapping
from dataclasses import dataclass

from jepsen_like.check.user_code import WrongName

NODE_PLACEHOLDERS = ("config", "node", "address", "directory")
PROBE_PLACEHOLDERS = ("config", "client", "number")
PLACEHOLDER = re.compile(r"(?<!\$)\{(\w+)\}")  # `${NAME}` belongs to a shell.


@dataclass(frozen=True)
class Command:
    """A program with its arguments, which may contain placeholders such as {node}. It runs without a shell."""

    words: tuple[str, ...]

    @classmethod
    def parse(cls, option: str, line: str, placeholders: tuple[str, ...]) -> Command:
        """Parse the value of this option. Raises WrongName."""
        try:
            words = shlex.split(line)
        except ValueError as problem:
            raise WrongName(f"{option} is not a valid command line: {problem}") from None
        if not words:
            raise WrongName(f"{option} needs a command")
        for name in PLACEHOLDER.findall(line):
            if name not in placeholders:
                known = ", ".join(f"{{{one}}}" for one in placeholders)
                raise WrongName(f"{option} has no placeholder {{{name}}}; use {known}")
        program = shutil.which(os.path.expanduser(words[0]))
        if program is None:
            advice = "a file needs `chmod +x` and a path, such as ./" if os.path.isfile(words[0]) else "check PATH"
            raise WrongName(f"{option} starts with {words[0]}, which is not an executable program; {advice}")
        return cls((os.path.abspath(program), *words[1:]))

    def filled(self, **values: object) -> list[str]:
        return [PLACEHOLDER.sub(lambda found: str(values[found[1]]), word) for word in self.words]


@dataclass(frozen=True)
class NodeSubject:
    """The node under test."""

    name: str
    node: Command
    probe: Command
    clients_reattach: bool  # A node need not serve a client that has not contacted it.
    timing: Mapping[str, int]
    pings_previous: bool = False  # The probe answers `ping-previous`. A probe may fail on an unknown line.
    allows_new_login: bool = False  # A client whose session has ended may log in again.


def make_node_subject(
    node: str,
    probe: str | None,
    *,
    reattach: bool,
    timing: Mapping[str, int],
    ping_previous: bool = False,
    allow_new_login: bool = False,
) -> NodeSubject:
    """Return what the user's arguments describe. Raises WrongName."""
    if probe is None:
        raise WrongName("--node needs --probe, a command that acts as one client and answers `attach` and `ping`")
    node_command = Command.parse("--node", node, NODE_PLACEHOLDERS)
    probe_command = Command.parse("--probe", probe, PROBE_PLACEHOLDERS)
    return NodeSubject(node, node_command, probe_command, reattach, timing, ping_previous, allow_new_login)
