"""Every reader of a user's text file identifies a file of the wrong type."""

import bz2
import gzip
import io
import random
from pathlib import Path

import pytest

from raftstore.audit.heads import read_heads
from raftstore.config import ClusterConfig
from raftstore.errors import RaftstoreError
from raftstore.manage.bundles.file_format import armoured, read_bundle
from raftstore.storage.snapshot_format import SnapshotHeader, encode_file
from raftstore.storage.wal_format import SEGMENT_MAGIC
from raftstore.system.text_files import decode
from raftstore.transport.pem import certificates_in, key_block_in
from raftstore.wireguard.clients.keys import read_key
from raftstore.wireguard.server_files.of_client import read_client_file
from raftstore.wireguard.server_files.reading import read_server_file

READERS = {
    "cluster.conf": ClusterConfig.load,
    "bundle": read_bundle,
    "certificate": certificates_in,
    "private key": lambda path: key_block_in(path, "node.pem"),
    "WireGuard key": read_key,
    "server": read_server_file,
    "client": read_client_file,
    "heads": read_heads,
}
FILES = {
    "compressed with gzip": gzip.compress(b"[Interface]\n"),
    "compressed with bzip2": bz2.compress(b"[Interface]\n"),
    "a zip archive": b"PK\x03\x04\x14\0" + random.Random(1).randbytes(2 << 20),  # too large for most readers
    "a raftstore backup": b"".join(encode_file(SnapshotHeader(1, 1, bytes(16)), [b"x"])),
    "a segment of a node's log": SEGMENT_MAGIC + bytes(100),
    "a PNG image": b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR",
    "a web page": b"\n<!DOCTYPE html>\n<title>Sign in</title>\n",
    "an RTF document": b"{\\rtf1\\ansi [Interface]\\\n}",
    "encrypted with Ansible Vault": b"$ANSIBLE_VAULT;1.1;AES256\n6231\n",
    "a raftstore bundle": ("# Node vpn-1\r\n" + armoured(b"")).encode("utf-8-sig"),
    "an audit file": b'{"audit":2,"cluster":"test"}\n',
}


@pytest.mark.parametrize("reader", READERS)
def test_a_file_of_another_type_is_identified(tmp_path: Path, reader: str) -> None:
    path = tmp_path / "given"
    for kind, data in FILES.items():
        if (reader, kind) == ("bundle", "a raftstore bundle"):
            continue
        path.write_bytes(data)
        with pytest.raises(RaftstoreError, match=f"given: this is [^:]*{kind}") as refusal:
            READERS[reader](path)
        assert "damaged" not in str(refusal.value) and "NUL" not in str(refusal.value)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("reader", READERS)
def test_a_file_in_a_wide_encoding_is_refused_with_advice(tmp_path: Path, reader: str, encoding: str) -> None:
    path = tmp_path / "given"
    path.write_text("# saved by PowerShell\n", encoding=encoding)
    with pytest.raises(RaftstoreError, match=r"given: line 1: .* Save the file as UTF-8\.$"):
        READERS[reader](path)


def test_a_pipe_gets_advice_that_needs_no_file() -> None:
    with pytest.raises(RaftstoreError, match=r"^standard input: .*Pipe it through: gzip -dc$"):
        read_key(io.BytesIO(gzip.compress(b"key")))
    with pytest.raises(RaftstoreError, match="wg-easy"):
        read_server_file(io.BytesIO(b"SQLite format 3\0"))


@pytest.mark.parametrize("text", ["Salted__name\n", "BZh91AY&SY\n", "%PDF-1\n", "<html>\n"])
def test_text_that_starts_like_another_file_type_is_still_decoded(text: str) -> None:
    assert decode(text.encode(), "revoked") == text
