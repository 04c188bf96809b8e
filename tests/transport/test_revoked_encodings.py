"""A `revoked` file that is not UTF-8 lets no revoked certificate in, and locks nobody else out of a running node."""

import codecs
import math
from datetime import UTC, datetime
from pathlib import Path

import pytest

from raftstore.errors import TransportError
from raftstore.testing.waiting import wait_until
from raftstore.transport.certs import add_revoked, issue_node, read_revoked
from raftstore.transport.revocations import REVOKED_AT_ONCE_BYTES_MAX, Revocations, reloaded
from raftstore.transport.tls import TlsContexts
from tests.support.links import CLUSTER, Pki

NOW = datetime(2026, 12, 22, 10, tzinfo=UTC)
LINE = "alice\xa02026-12-22T10:00:00Z  # not vpn-2, says J\xf6rg\r\n"
UNDECODABLE = {  # Each revokes the certificates that alice got before NOW.
    "UTF-16": LINE.encode("utf-16"),
    "UTF-16 without a mark": LINE.encode("utf-16-le"),
    "big-endian UTF-16": codecs.BOM_UTF16_BE + LINE.encode("utf-16-be"),
    "UTF-32": LINE.encode("utf-32"),
    "UTF-16 appended": b"# stolen\n" + LINE.encode("utf-16-le"),
    "UTF-16 appended with a mark": b"# stolen\n" + LINE.encode("utf-16"),
    "UTF-8 appended to UTF-16": "# stolen\n".encode("utf-16") + LINE.encode(),
    "UTF-8 appended to empty UTF-16": "".encode("utf-16") + LINE.encode(),
    "a cp1252 space": LINE.encode("cp1252"),
    "a soft hyphen before appended UTF-16": LINE.replace("alice", "ali\xadce").encode() + "#\n".encode("utf-16"),
    "cp1252 quotes around the name": b"\x93alice\x94 2026-12-22T10:00:00Z\n",
}
REFUSAL = r"revoked: line \d+: .* Save the file as UTF-8\."

each_undecodable = pytest.mark.parametrize("data", UNDECODABLE.values(), ids=UNDECODABLE)


@pytest.fixture
def files(tmp_path):
    return Pki(tmp_path).node("vpn-1")


@pytest.fixture
def listed(files):
    return Path(files.ca).with_name("revoked")


@each_undecodable
def test_a_node_does_not_start_with_it(files, listed, data):
    listed.write_bytes(data)
    with pytest.raises(TransportError, match=REFUSAL):
        TlsContexts(files, CLUSTER, "vpn-1")


@each_undecodable
def test_a_command_does_not_use_it(files, listed, data):
    listed.write_bytes(data)
    with pytest.raises(TransportError, match=REFUSAL):
        read_revoked(files.ca)
    with pytest.raises(TransportError, match=REFUSAL):
        add_revoked(files.ca, ["bob"], NOW)
    assert listed.read_bytes() == data


@each_undecodable
@pytest.mark.parametrize("padding", [0, REVOKED_AT_ONCE_BYTES_MAX], ids=["short", "long"])
def test_a_running_node_adds_its_names_to_the_previous_list(files, listed, data, padding):
    listed.write_text("bob\n")
    contexts = TlsContexts(files, CLUSTER, "vpn-1")

    def has_problems():
        contexts.look_again()
        return bool(contexts.revocations.problems)

    listed.write_bytes(data + b"\n" * padding)
    wait_until(has_problems, "the node has not reported the file")
    assert contexts.revocations.before == {"alice": NOW.timestamp(), "bob": math.inf}
    assert contexts.revocations.shown_names() == ["alice", "bob"]
    [problem] = contexts.revocations.problems
    assert "Save the file as UTF-8." in problem

    listed.write_text("carol\n")
    assert not has_problems() and list(contexts.revocations.before) == ["carol"]


def test_a_running_node_still_takes_a_renewed_certificate(tmp_path):
    pki = Pki(tmp_path)
    files = pki.put("own", issue_node(pki.ca, CLUSTER, "vpn-1"))
    contexts = TlsContexts(files, CLUSTER, "vpn-1")
    first = contexts.server()
    Path(files.ca).with_name("revoked").write_bytes(UNDECODABLE["UTF-16"])
    pki.put("own", issue_node(pki.ca, CLUSTER, "vpn-1"))
    assert contexts.server() is not first


def test_a_compressed_list_is_not_taken_for_an_empty_one(files, listed):
    listed.write_bytes(b"\x1f\x8b\x08\0\0\0\0\0")
    with pytest.raises(TransportError, match="revoked: this is a file compressed with gzip"):
        read_revoked(files.ca)


def test_a_new_line_keeps_the_bytes_that_are_there(files, listed):
    before = codecs.BOM_UTF8 + b"# gestohlen in K\xf6ln\r\nbob # J\xf6rg"
    listed.write_bytes(before)
    add_revoked(files.ca, ["alice"], NOW)
    assert listed.read_bytes() == before + b"\r\nalice 2026-12-22T10:00:00Z\r\n"
    assert read_revoked(files.ca) == {"alice": NOW.timestamp(), "bob": math.inf}


def test_a_control_character_does_not_make_a_revocation_permanent(files, listed):
    """The Windows `copy` command appends a Ctrl-Z, which would make the time unclear."""
    listed.write_bytes(b"# stolen\nvpn-2 2026-12-22T10:00:00Z\x1a")
    with pytest.raises(TransportError, match=r"revoked: line 2: .*U\+001A"):
        TlsContexts(files, CLUSTER, "vpn-1")
    assert reloaded(listed.read_bytes(), listed, Revocations()).before == {"vpn-2": NOW.timestamp()}
