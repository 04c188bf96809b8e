"""Tests of `raftstore.Seal`."""

import hmac

import pytest
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from raftstore import InvalidArgument, Seal, SealError

KEY = bytes(range(32))
SECRET = b"the key of a session"


@pytest.mark.parametrize("plain", [b"", SECRET, bytes(512)], ids=len)
def test_sealed_bytes_open_at_another_node_and_are_longer_by_the_overhead(plain):
    sealed = Seal(KEY).seal(plain, "alice")
    assert len(sealed) == len(plain) + Seal.OVERHEAD_BYTES
    assert Seal(KEY).open(sealed, "alice") == plain


def test_sealed_bytes_show_neither_the_secret_nor_that_two_are_equal():
    first, second = (Seal(KEY).seal(SECRET, "alice") for _ in range(2))
    assert SECRET not in first and first != second


def test_a_string_is_treated_as_its_utf_8_bytes():
    sealed = Seal(KEY, "schlüssel").seal(SECRET, "zoë")
    assert Seal(bytearray(KEY), "schlüssel".encode()).open(memoryview(sealed), "zoë".encode()) == SECRET


def test_the_format_is_the_documented_one():
    """HKDF is written out here, as a program in another language would follow RFC 5869."""
    extracted = hmac.digest(bytes(32), KEY, "sha256")
    derived = hmac.digest(extracted, b"raftstore seal 1\x01", "sha256")
    sealed = Seal(KEY).seal(SECRET, "alice")
    assert ChaCha20Poly1305(derived).decrypt(sealed[:12], sealed[12:], b"alice") == SECRET


@pytest.mark.parametrize(
    ("seal", "context"),
    [(Seal(bytes(32)), "alice"), (Seal(KEY + b"x"), "alice"), (Seal(KEY, "tickets"), "alice"), (Seal(KEY), "bob")],
    ids=["key", "longer key", "purpose", "context"],
)
def test_nothing_opens_with_another_key_purpose_or_context(seal, context):
    with pytest.raises(SealError, match="a different key, purpose or context"):
        seal.open(Seal(KEY).seal(SECRET, "alice"), context)


def test_purposes_that_differ_only_at_their_end_are_different():
    purpose = "the keys of the sessions of the gateways at the site number "
    with pytest.raises(SealError):
        Seal(KEY, purpose + "2").open(Seal(KEY, purpose + "1").seal(SECRET, "alice"), "alice")


def test_other_keys_open_but_never_seal():
    others = [bytes(32), bytes([1]) * 32]
    seal = Seal(KEY, "vpn", also_opens=iter(others))
    for key in (KEY, *others):
        assert seal.open(Seal(key, "vpn").seal(SECRET, "alice"), "alice") == SECRET
    assert Seal(KEY, "vpn").open(seal.seal(SECRET, "alice"), "alice") == SECRET


@pytest.mark.parametrize(
    ("key", "purpose", "context"), [(KEY + b"x", "vpn", "alice"), (KEY, "tickets", "alice"), (KEY, "vpn", "bob")]
)
def test_other_keys_open_no_more_than_they_did_alone(key, purpose, context):
    with pytest.raises(SealError):
        Seal(bytes(32), "vpn", also_opens=[KEY]).open(Seal(key, purpose).seal(SECRET, context), "alice")


def test_a_missing_value_is_a_seal_error():
    with pytest.raises(SealError):
        Seal(KEY).open(None, "alice")


def test_changed_or_truncated_bytes_do_not_open():
    seal = Seal(KEY)
    sealed = seal.seal(SECRET, "alice")
    for place in range(len(sealed)):
        flipped = sealed[:place] + bytes([sealed[place] ^ 1]) + sealed[place + 1 :]
        for damaged in (flipped, sealed[:place]):
            with pytest.raises(SealError):
                seal.open(damaged, "alice")


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: Seal(KEY[:31]), "key: must be at least 32 random bytes, but has 31 bytes"),
        (lambda: Seal(KEY.hex()), "key: must be bytes, not str"),
        (lambda: Seal(KEY, also_opens=KEY), "also_opens: must be a list of keys, not bytes"),
        (lambda: Seal(KEY, also_opens=None), "also_opens: must be a list of keys, not NoneType"),
        (lambda: Seal(KEY, also_opens=[KEY.hex()]), "also_opens[0]: must be bytes, not str"),
        (lambda: Seal(KEY, also_opens=[KEY, b""]), "also_opens[1]: must be at least 32 random bytes, but has 0 bytes"),
        (lambda: Seal(KEY, None), "purpose: must be bytes, not NoneType"),
        (lambda: Seal(KEY).seal("secret", "alice"), "plain: must be bytes, not str"),
        (lambda: Seal(KEY).seal(SECRET, "\udc80"), "context: must be encodable as UTF-8"),
        (lambda: Seal(KEY).open(None, "alice"), "sealed: must be bytes, not NoneType; the session may have no value"),
    ],
)
def test_a_wrong_argument_is_named_and_not_shown(call, message):
    with pytest.raises(InvalidArgument) as raised:
        call()
    assert str(raised.value) == message
