"""The key files: one for all nodes, and one for each user. A witness needs none of them."""

import json
import os
import re
import secrets
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from .protocol import KEY_BYTES

NODES_FILE = "nodes.keys"
USER_NAME = re.compile(r"[a-z0-9-]{1,32}")


class User(NamedTuple):
    name: str
    key: bytes


class NodeKeys(NamedTuple):
    sealing_key: bytes  # for the values of the sessions
    users: Mapping[str, User]


def write_keys(directory: Path, names: Sequence[str]) -> None:
    """Generate keys for the nodes and for these users. Raises ValueError, or OSError if the nodes already have keys."""
    if not all(USER_NAME.fullmatch(name) for name in names):
        raise ValueError("name each user with up to 32 lower-case letters, digits and hyphens")
    users = [{"name": name, "key": secrets.token_hex(KEY_BYTES)} for name in dict.fromkeys(names)]
    directory.mkdir(parents=True, exist_ok=True)
    _write_secret(directory / NODES_FILE, {"sealing_key": secrets.token_hex(KEY_BYTES), "users": users})
    for user in users:
        _write_secret(directory / f"{user['name']}.user", user)


def _write_secret(path: Path, content: object) -> None:
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
        json.dump(content, file, indent=2)


def read_node_keys(path: Path) -> NodeKeys:
    try:
        content = json.loads(path.read_bytes())
        users = [_user(fields) for fields in content["users"]]
        return NodeKeys(bytes.fromhex(content["sealing_key"]), {user.name: user for user in users})
    except ValueError, TypeError, KeyError:
        raise ValueError(f"{path} is not the file {NODES_FILE} that the command `keys` writes") from None


def read_user(path: Path) -> User:
    try:
        return _user(json.loads(path.read_bytes()))
    except ValueError, TypeError, KeyError:
        raise ValueError(f"{path} is not a file NAME.user that the command `keys` writes") from None


def _user(fields: Mapping[str, Any]) -> User:
    return User(fields["name"], bytes.fromhex(fields["key"]))
