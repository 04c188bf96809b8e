"""Files of signed heads as users store them, and who may sign a head."""

import itertools
import json
import random
from types import SimpleNamespace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from raftstore.audit import heads
from raftstore.audit.heads import read_heads, sign_head, signed_head
from raftstore.errors import StorageError, TransportError
from raftstore.transport.pem import pem_of
from tests.support.authorities import Made, authority, holder
from tests.support.editors import ENCODINGS, as_edited, with_comments

URI = "raftstore://test/vpn-1"
ROOT = authority("root")


@pytest.fixture
def here(tmp_path):
    ROOT.save(tmp_path, "ca")
    holder(ROOT, URI).save(tmp_path, "vpn-1")
    return tmp_path


def signed(here, number=9):
    report = SimpleNamespace(cluster="test", node="vpn-1", last=number, head=bytes(32))
    return sign_head(report, SimpleNamespace(cert=here / "vpn-1.pem", key=here / "vpn-1.key"))


def read(here, content):
    (here / "heads").write_bytes(content.encode() if isinstance(content, str) else content)
    return read_heads(here / "heads", here / "ca.pem")


def test_harmless_edits_have_no_effect(here):
    lines = [signed(here, number) for number in (1, 2, 2**53)]
    clean = read(here, "\n".join(lines))
    assert [head["number"] for head in clean] == [1, 2, 2**53]
    for encoding, seed in itertools.product(ENCODINGS, range(5)):
        rng = random.Random(f"{encoding} {seed}")
        edited = as_edited(with_comments("\n".join(lines), rng), encoding, rng)
        assert read(here, edited) == clean, (encoding, seed)
    assert read(here, "".join(lines)) == clean
    assert read(here, "// of today\n```json\n" + ",\n".join(lines) + "\n```\n") == clean
    assert read(here, "\n".join(json.dumps(json.loads(line), sort_keys=True) for line in lines)) == clean
    assert [signed_head(line, [ROOT.cert]) for line in (*lines, "", "[")] == [*clean, None, None]


@pytest.mark.parametrize(("old", "new"), [(b"vpn-1", b"vpn\x961"), (b": ", b":\xa0")])
def test_a_head_that_is_not_utf_8_is_not_called_a_forgery(here, old, new):
    with pytest.raises(StorageError, match=r"heads:2: this text is not UTF-8\. Save the file as UTF-8"):
        read(here, b"# today\n" + signed(here).encode().replace(old, new))


def test_a_head_of_an_earlier_release_verifies(here):
    """It contains the whole certificate file, and a SHA-256 signature regardless of the curve."""
    node = holder(ROOT, URI)
    head = {"cluster": "test", "node": "vpn-1", "number": 9, "head": "00" * 32, "time": "2026-12-22T10:00:00+00:00"}
    head["certificate"] = "\ufeffsubject=[vpn-1]\r\n" + pem_of([node.cert]).decode().replace("\n", "\r\n")
    signature = node.key.sign(json.dumps(head).encode(), ec.ECDSA(hashes.SHA256()))
    assert read(here, json.dumps(head | {"signature": signature.hex()})) == [head]


def test_a_key_in_the_certificate_file_stays_out_of_the_head(here):
    (here / "vpn-1.pem").write_text((here / "vpn-1.pem").read_text() + (here / "vpn-1.key").read_text())
    assert "PRIVATE" not in signed(here)


def test_nothing_is_signed_with_another_key(here):
    (here / "vpn-1.key").write_bytes((here / "ca.key").read_bytes())
    with pytest.raises(TransportError, match="but contains a different key"):
        signed(here)


def test_nothing_is_signed_with_a_key_that_is_too_small_for_a_hash(here):
    numbers = rsa.RSAPrivateNumbers(61, 53, 2_753, 53, 49, 38, rsa.RSAPublicNumbers(17, 3_233))
    Made(holder(ROOT, URI).cert, numbers.private_key(unsafe_skip_rsa_key_validation=True)).save(here, "vpn-1")
    with pytest.raises(TransportError, match="but contains a different key"):
        signed(here)


def test_only_a_ca_may_be_an_intermediate_between_the_node_and_the_root(here):
    """Otherwise any certificate holder could issue a certificate for a node."""
    user = holder(ROOT, "raftstore-client://test/alice/read")
    last = authority("last", issuer=ROOT, path_length=0)
    below_last = authority("below", issuer=last)
    only_others = x509.NameConstraints([x509.UniformResourceIdentifier("other")], None)
    for links in ([user], [below_last, last], [authority("constrained", "p384", ROOT, only_others)]):
        holder(links[0], URI).save(here, "vpn-1", *links)
        with pytest.raises(StorageError, match=r"heads:1: .*--ca"):
            read(here, signed(here))
    holder(last, URI).save(here, "vpn-1", last)
    assert len(read(here, signed(here))) == 1


@pytest.mark.parametrize(
    ("change", "said"),
    [
        (lambda line: line[:200], ":2: this was not signed by a node: it is truncated"),
        (lambda line: line.replace('"number": 9', '"number": 8'), "was changed after it was signed"),
        (lambda line: line.replace('"number": 9', '"number": [9]'), "does not have the fields"),
        (lambda line: line.replace('"number": 9', '"number": ' + "9" * 5_000), "is not JSON"),
        (lambda line: line.replace("MII", "MIJ"), "is damaged"),
        (lambda line: "[" * 50_000, ":2: this was not signed by a node: it is nested more than 8 levels"),
        (lambda line: line + '{"a":' * 10_000, "nested more than 8 levels"),
        (lambda line: "[" * 200_000, "line 2: it has more than 100,000 characters"),
        (lambda line: "\0" * 200_000, "line 2: there is a NUL byte"),
    ],
)
def test_an_invalid_line_is_named_with_its_cause(here, change, said):
    line = signed(here)
    with pytest.raises(StorageError, match=said):
        read(here, f"{line}\n{change(line)}\n")


@pytest.mark.parametrize(("limit", "said"), [("HEADS_BYTES_MAX", "9 bytes"), ("HEADS_LINES_MAX", "9 lines")])
def test_the_file_is_bounded(here, monkeypatch, limit, said):
    monkeypatch.setattr(heads, limit, 9)
    with pytest.raises(StorageError, match=f"heads: a file of heads can have at most {said}"):
        read(here, "\n" * 10)
