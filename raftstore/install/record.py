"""The file `installed.json`, in which `install` records what it has put on the machine."""

import hashlib
import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

from raftstore.config.nodes import NODE_ID
from raftstore.hook.places import GatedPlace
from raftstore.install.machine import InstallError, Machine
from raftstore.service.options import RunOptions
from raftstore.system.text_files import read_file, refuse_undecodable

RECORD_FORMAT = 1
RECORD_BYTES_MAX = 1024 * 1024  # With a larger `installed.json`, the commands change nothing.


@dataclass(frozen=True)
class InstallRecord:
    """What is installed. It is written before the other files, so that an interrupted `install` recognizes them."""

    cluster: str
    node_id: str
    made_ms: int = 0  # of the last bundle
    # For cluster.conf and server.key, the checksums of the bundles' versions. Any other content is the operator's.
    checksums: dict[str, list[str]] = field(default_factory=dict)
    options: RunOptions = field(default_factory=RunOptions)
    allowed: tuple[str, ...] = ()  # the directories of --allow-path
    outdated_run: str = ""  # systemd's invocation id of a node that started before its settings changed
    sysctls: dict[str, int] = field(default_factory=dict)  # as they were before the gateway started

    def is_from_bundle(self, name: str, data: bytes) -> bool:
        """Return whether this content of the named file came from a bundle."""
        return checksum(data) in self.checksums.get(name, ())

    def as_bytes(self) -> bytes:
        """Return the content of the file."""
        return json.dumps({"format": RECORD_FORMAT, **asdict(self)}, indent=2).encode() + b"\n"


def checksum(data: bytes) -> str:
    """Return the SHA-256 of a file's content, in hexadecimal."""
    return hashlib.sha256(data).hexdigest()


def record_path(machine: Machine) -> Path:
    """Return where the record is."""
    return machine.directory / "installed.json"


def read_record(machine: Machine) -> InstallRecord | None:
    """Return the record, or None if nothing was installed. Raises InstallError if it cannot be parsed."""
    path = record_path(machine)
    try:
        text = read_file(path, RECORD_BYTES_MAX)
        refuse_undecodable(text, str(path))
        values = json.loads(text)
    except FileNotFoundError:
        return None
    except ValueError, RecursionError:
        values = None
    match values:
        case {"format": int(found)} if found != RECORD_FORMAT:
            raise InstallError(f"{path} has format {found}, and this release reads {RECORD_FORMAT}. Upgrade raftstore.")
        case {
            "cluster": str(cluster),
            "node_id": str(node_id),
            "made_ms": int(made_ms),
            "checksums": dict(checksums),
            "options": options,
            "allowed": list(allowed),
            "outdated_run": str(outdated_run),
            "sysctls": dict(sysctls),
        } if NODE_ID.match(node_id) and all(map(_is_string_list, (allowed, *checksums.values()))):
            if (known := _options(options)) is not None and all(type(value) is int for value in sysctls.values()):
                return InstallRecord(cluster, node_id, made_ms, checksums, known, tuple(allowed), outdated_run, sysctls)
    raise InstallError(f"{path} is damaged. Delete it, and run `raftstore install` again, with all its options.")


def _is_string_list(value: object) -> bool:
    return isinstance(value, list) and all(isinstance(item, str) for item in value)


def _options(values: object) -> RunOptions | None:
    match values:
        case {
            "hook": str() | None as hook,
            "gates": list(gates),
            "announce": str() | None as announce,
            "no_gate": bool(no_gate),
            "drain": bool(drain),
        } if all(map(_is_gate, gates)):
            return RunOptions(hook, tuple(GatedPlace(*gate) for gate in gates), announce, no_gate, drain)
    return None


def _is_gate(value: object) -> bool:
    match value:
        case [str(), int() | None, "udp" | "tcp"]:
            return True
    return False
