"""The file in which a stop keeps the last values that it could not save."""

import stat
from hashlib import sha256

import pytest

from raftstore.errors import FormatError, StorageError
from raftstore.storage import last_values
from raftstore.storage.last_values import KeptValue, digest_of, read_last_values, write_last_values
from raftstore.storage.store import Store
from raftstore.system.disk import OsDisk

DISK = OsDisk()
VALUES = [KeptValue(f"user-{number}", 5, 2, 7, (digest_of(None), digest_of(b"first")), b"last") for number in range(3)]


def test_the_first_format_stays_readable(tmp_path):
    payload = bytes.fromhex("9196a5616c69636505020791c400c4046c617374")
    (tmp_path / "last_values").write_bytes(b"RSLASTV\x01" + sha256(payload).digest() + payload)
    assert read_last_values(DISK, str(tmp_path)) == [KeptValue("alice", 5, 2, 7, (digest_of(None),), b"last")]


def test_only_its_owner_can_read_the_file(tmp_path):
    write_last_values(DISK, str(tmp_path), VALUES)
    assert stat.S_IMODE((tmp_path / "last_values").stat().st_mode) == 0o600


def test_an_empty_value_differs_from_none():
    assert digest_of(b"") != digest_of(None)


def test_the_file_takes_the_first_values_that_fit(tmp_path, monkeypatch):
    assert write_last_values(DISK, str(tmp_path), VALUES) == 3
    limit = (tmp_path / "last_values").stat().st_size - 1
    monkeypatch.setattr(last_values, "KEPT_BYTES_MAX", limit)
    assert write_last_values(DISK, str(tmp_path), VALUES) == 2
    assert read_last_values(DISK, str(tmp_path)) == VALUES[:2]


def test_any_damage_is_noticed(tmp_path):
    write_last_values(DISK, str(tmp_path), VALUES)
    path = tmp_path / "last_values"
    whole = path.read_bytes()
    for at in range(len(whole)):
        for damaged in (whole[:at], whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :]):
            path.write_bytes(damaged)
            with pytest.raises(StorageError, match="last_values"):
                read_last_values(DISK, str(tmp_path))


def test_a_newer_format_is_not_taken_for_damage(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(last_values, "FORMAT", 2)
        write_last_values(DISK, str(tmp_path), VALUES)
    with pytest.raises(FormatError, match="newer release"):
        read_last_values(DISK, str(tmp_path))


def test_a_start_deletes_an_unfinished_file(tmp_path):
    """It holds session keys."""
    (tmp_path / "last_values.tmp").write_bytes(b"half")
    store, _ = Store.open(DISK, str(tmp_path), cluster="vpn", node_id="vpn-1")
    store.close()
    assert not (tmp_path / "last_values.tmp").exists()
