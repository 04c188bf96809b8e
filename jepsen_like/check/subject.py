"""The code under test: a gateway or a hook, with the user's probe and the entries of the clients."""

import inspect
import os
import shutil
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from jepsen_like.check.user_code import CouldNotCheck, WrongName, explain, load, reference_to
from raftstore import Gateway
from raftstore.host.signatures import signature_of

ENTRY = "10.0.0.{number}"
LEASE_MS = 1_200  # short, so that many takeovers fit into a run
DIRECTORY_VARIABLE = "RAFTSTORE_CHECK_DIR"

Probe = Callable[[str, str, Path], bool | Awaitable[bool]]  # of the node's id, the client, and the node's directory
Entry = str | Callable[[str, int], bytes | str]  # of the client and its number


@dataclass(frozen=True)
class Subject:
    """Either `gateway` is a reference for `user_code.load`, or `hook` is the path of a program."""

    gateway: str = ""
    hook: str = ""
    hook_has_gate: bool = True
    probe: Probe | None = None
    entry: Entry = ENTRY
    timing: Mapping[str, int] = field(default_factory=dict)

    @property
    def name(self) -> str:
        """The display name."""
        return self.gateway or self.hook

    @property
    def lease_ms(self) -> int:
        return self.timing.get("lease_ttl_ms", LEASE_MS)

    def entry_of(self, client: str, number: int) -> bytes:
        """Return a client's entry in the shared table."""
        if isinstance(self.entry, str):
            return self.entry.replace("{name}", client).replace("{number}", str(number)).encode()
        try:
            made = self.entry(client, number)
        except Exception as problem:
            raise CouldNotCheck(f"the entry function failed:\n{explain(problem)}") from None
        if not isinstance(made, bytes | str):
            raise CouldNotCheck(f"the entry function must return bytes or str, but returned {made!r}")
        return made.encode() if isinstance(made, str) else made


def make_subject(
    gateway: Callable[..., Any] | str | None,
    *,
    hook: str | Path | None,
    gate: bool,
    probe: Probe | str | None,
    entry: Entry | None,
    timing: Mapping[str, int] | None,
) -> Subject:
    """Return what the user's arguments describe. Raises WrongName, or CouldNotCheck if an import fails."""
    if (gateway is None) == (hook is None):
        raise WrongName("specify either a gateway, such as mymodule:MyGateway, or a hook program")
    if hook is None and not gate:
        raise WrongName(
            "running without a gate is an option for hooks only; a gateway passes gate=None to its base class"
        )
    if hook is not None and entry is not None:
        raise WrongName("the clients of a hook have no entries")
    reference = ""
    if gateway is not None:
        reference = gateway if isinstance(gateway, str) else reference_to(gateway)
        _check_maker(load(gateway) if isinstance(gateway, str) else gateway, reference)
    probe = load(probe) if isinstance(probe, str) else probe
    if probe is not None:
        _check_arguments(probe, "the probe", "node_id", "client", "directory")
    if callable(entry):
        _check_arguments(entry, "the entry function", "name", "number")
    program = "" if hook is None else _find_program(os.path.expanduser(hook))
    return Subject(reference, program, gate, probe, ENTRY if entry is None else entry, timing or {})


def _find_program(name: str) -> str:
    found = name if os.path.isfile(name) else shutil.which(name)
    if found is None:
        raise WrongName(f"program not found: {name}")
    if not os.access(found, os.X_OK):
        raise WrongName(f"{name} is not executable; run `chmod +x {name}`")
    return os.path.abspath(found)


def _check_maker(maker: Callable[..., Any], name: str) -> None:
    """Raise WrongName if this obviously cannot create a gateway, which is checked without a node."""
    if inspect.isclass(maker):
        if not issubclass(maker, Gateway):
            raise WrongName(f"{name} is not a subclass of raftstore.Gateway")
        if inspect.isabstract(maker):
            raise WrongName(f"{name} does not implement {', '.join(sorted(maker.__abstractmethods__))}")
    _check_arguments(maker, name, "node", advice="; specify a function that takes the node and returns your gateway")


def _check_arguments(function: Callable[..., Any], name: str, *arguments: str, advice: str = "") -> None:
    """Raise WrongName unless the function can be called with these arguments."""
    try:
        signature_of(function).bind(*arguments)
    except TypeError as problem:
        raise WrongName(f"{name} is called with ({', '.join(arguments)}), but: {problem}{advice}") from None
