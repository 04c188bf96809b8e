"""Generates session ids that identify their node, and computes the preferred node for a new session.

None of this decides who owns a session. `raftstore/config/placement.py` defines the id format and the formula. It is a
separate module because this module's deprecated names depend on it too.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from raftstore.compat import routing as compat
from raftstore.config.placement import (
    CHECK_CHARS,
    FORMS,
    FORMULA,
    LOG_BITS,
    LOG_TABLE,
    MINTED_CHARS,
    NONCE_BYTES,
    PREFIX_CHARS,
    TITLE,
    VERSION,
    Placement,
    cost,
    is_minted,
    minted_prefix,
)

__all__ = [
    "CHECK_CHARS",
    "FORMS",
    "FORMULA",
    "LOG_BITS",
    "LOG_TABLE",
    "MINTED_CHARS",
    "NONCE_BYTES",
    "PREFIX_CHARS",
    "TITLE",
    "VERSION",
    "Placement",
    "cost",
    "is_minted",
    "mint",
    "minted_prefix",
]


def mint(node_id: str, entropy: Callable[[int], bytes], key: bytes | None = None) -> str:
    """Return a new session id that names this node. `entropy(n)` returns n random bytes, as `os.urandom` does.

    `key` is deprecated.
    """
    session_id = minted_prefix(node_id) + entropy(NONCE_BYTES).hex()
    return session_id if key is None else compat.with_check(session_id, key)


if not TYPE_CHECKING:  # A type checker would otherwise accept any name as an attribute of this module.
    __getattr__ = compat.old_name
