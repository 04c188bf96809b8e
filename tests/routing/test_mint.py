"""Minted session ids, which name their node: their form, and ids that only look similar."""

import os
import random
from collections.abc import Callable

import pytest

from raftstore.protocol.ops import SESSION_ID
from raftstore.routing import MINTED_CHARS, is_minted, mint, minted_prefix


def test_a_minted_id_is_a_session_id_that_starts_with_its_node() -> None:
    """It has a fixed length and is a valid session id. Any router can read the node from it."""
    session = mint("vpn-1", os.urandom)
    SESSION_ID.validate(session)
    assert len(session) == MINTED_CHARS
    assert is_minted(session)
    assert session.startswith(minted_prefix("vpn-1"))
    assert minted_prefix("vpn-1") != minted_prefix("vpn-2")


def test_every_id_is_unique() -> None:
    """The nonce makes ids of one node differ."""
    rng = random.Random(5)
    assert len({mint("vpn-1", rng.randbytes) for _ in range(1_000)}) == 1_000


@pytest.mark.parametrize(
    "change",
    [str.upper, lambda s: s[:-1], lambda s: s + "0", lambda s: "m2" + s[2:], lambda s: s[:-1] + "\n", lambda s: ""],
    ids=["upper case", "short", "long", "version", "newline", "empty"],
)
def test_other_forms_are_not_minted(change: Callable[[str], str]) -> None:
    """Anything but the exact form is an ordinary session id."""
    assert not is_minted(change(mint("vpn-1", os.urandom)))
