"""WireGuard keys as people save and paste them."""

import io
import random

import pytest

from raftstore.errors import ConfigError, InvalidArgument
from raftstore.wireguard.clients.keys import pasted_key, read_key
from tests.support.editors import ENCODINGS, as_edited
from tests.wireguard.server_files.scenes import key

KEY = key("gateways")
FORMS = ("{}\n", "\n# the gateways' key\n{}  # don't lose it\n\n", "PrivateKey = {}\n", "\u201c{}\u201d\n")


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_it_does_not_matter_how_a_key_was_saved(encoding):
    rng = random.Random(encoding)
    for number in range(40):
        saved = as_edited(rng.choice(FORMS).format(key(number)), encoding, rng)
        assert read_key(io.BytesIO(saved)) == key(number), saved


def test_only_a_comment_may_be_in_another_encoding():
    assert read_key(io.BytesIO(f"# Schl\xfcssel\n{KEY}".encode("cp1252"))) == KEY
    with pytest.raises(ConfigError, match=r"standard input: line 2: this text is not UTF-8\."):
        read_key(io.BytesIO(f"# Schl\xfcssel\n\u201c{KEY}\u201d".encode("cp1252")))


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("# nothing\n", "standard input: not a WireGuard key: it has 0 characters"),
        (f"\n{KEY[:-1]}", "line 2: not a WireGuard key: it has 43 characters"),
        (f"{KEY}\n\n{key(2)}", "line 1: .* line 3 has extra text"),
        (f"PublicKey = {KEY}", "labeled as a public key, but a private key is needed"),
        (KEY + "\n" * 70_000, "is larger than 65,536 bytes"),
    ],
    ids=len,
)
def test_anything_else_is_refused_without_being_shown(text, problem):
    with pytest.raises(ConfigError, match=problem) as caught:
        read_key(io.BytesIO(text.encode()))
    assert KEY[:10] not in str(caught.value)


@pytest.mark.parametrize("form", [" {}\r\n", "\ufeff{}\xa0", "'{}'", "PublicKey={}", "  public key: {}"])
def test_a_pasted_key_may_include_surrounding_text(form):
    assert pasted_key(form.format(KEY), "public") == KEY


def test_a_private_key_is_not_mistaken_for_a_public_one():
    with pytest.raises(InvalidArgument, match="labeled as a private key"):
        pasted_key(f"PrivateKey = {KEY}", "public")
