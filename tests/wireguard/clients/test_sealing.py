"""Tests of the encryption of preshared keys."""

from base64 import b64decode, b64encode

import pytest

from raftstore.system.programs import CommandError
from raftstore.wireguard.clients.keys import PresharedKeySeal, new_key, public_key

SERVER, CLIENT, PRESHARED = new_key(), public_key(new_key()), new_key()


def test_a_sealed_key_opens_with_the_gateways_key_and_reveals_nothing():
    first, second = PresharedKeySeal(SERVER).seal(PRESHARED, CLIENT), PresharedKeySeal(SERVER).seal(PRESHARED, CLIENT)
    assert first != second
    assert b64decode(PRESHARED) not in b64decode(first)
    assert PresharedKeySeal(SERVER).open(first, CLIENT) == PRESHARED


def test_two_spellings_of_one_private_key_open_the_same():
    raw = b64decode(SERVER)
    unclamped = b64encode(bytes((raw[0] ^ 7, *raw[1:31], raw[31] ^ 0xC0))).decode()
    assert public_key(unclamped) == public_key(SERVER)
    assert PresharedKeySeal(unclamped).open(PresharedKeySeal(SERVER).seal(PRESHARED, CLIENT), CLIENT) == PRESHARED


def test_a_sealed_key_opens_for_no_other_gateway_or_client_and_not_when_it_is_damaged():
    sealed = PresharedKeySeal(SERVER).seal(PRESHARED, CLIENT)
    wrong = [(new_key(), sealed, CLIENT), (SERVER, sealed, new_key()), (SERVER, sealed[4:], CLIENT), (SERVER, "ä", "")]
    for server, text, client in [*wrong, (SERVER, "", CLIENT)]:
        with pytest.raises(CommandError, match="cannot be decrypted"):
            PresharedKeySeal(server).open(text, client)


def test_a_key_sealed_by_an_earlier_release_opens():
    """Commit 4f510df produced this value. Such values are stored in shared tables and in backups."""
    sealed = "SxE6pA0WV62L2EG9NTPGuqYlZ8Pl3cmVczu7vrVIsFzfgzC6mc2ZfURl59HnEej7j5SYuX3DbAuDrv1E"
    server, client, preshared = (b64encode(bytes(range(start, start + 32))).decode() for start in (0, 32, 64))
    assert PresharedKeySeal(server).open(sealed, client) == preshared
