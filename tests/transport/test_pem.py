"""PEM files as users save them load like clean ones, or give a one-line error with the file and the cause."""

import itertools
import json
import os
import random
import ssl
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization as forms

from raftstore.errors import TransportError
from raftstore.transport.certs import Issued, create_ca
from raftstore.transport.pem import PEM_BYTES_MAX, Block, certificates_in, pem_of
from raftstore.transport.tls import TlsFiles, check_files, client_context, server_context, why_refused
from tests.support.editors import ENCODINGS, as_edited, with_comments
from tests.support.links import CLUSTER, Pki


@pytest.fixture
def files(tmp_path):
    """The files of a node, with a second CA before its own."""
    found = Pki(tmp_path).node("vpn-1")
    found.ca.write_bytes(create_ca("other").cert_pem + found.ca.read_bytes())
    return found


def meaning(files):
    return check_files(files, CLUSTER, "vpn-1"), Issued.read(files.cert, files.key)


def refusal(files):
    with pytest.raises(TransportError) as caught:
        meaning(files)
    text = str(caught.value)
    assert "\n" not in text and "_ssl" not in text
    return text


@pytest.mark.slow
def test_harmless_edits_have_no_effect(files):
    clean = meaning(files)
    texts = {path: path.read_text() for path in (files.ca, files.cert, files.key)}
    for encoding, seed in itertools.product(ENCODINGS, range(5)):
        rng = random.Random(f"{encoding} {seed}")
        for path, text in texts.items():
            path.write_bytes(as_edited(with_comments(text, rng), encoding, rng))
        assert meaning(files) == clean, (encoding, seed)
        assert pem_of(certificates_in(files.ca)).decode() == texts[files.ca]


@pytest.mark.parametrize(
    "change",
    [
        lambda text: text.replace("-\n-", "--"),
        lambda text: text.replace("-\n-", "-\ufeff-"),
        lambda text: text.replace("\n", " "),
        lambda text: text.replace("\n", ""),
        lambda text: text.replace("-----BEGIN", "subject=CN = FRONT-END CA #2\n-----BEGIN"),
        lambda text: text + "\0",
        lambda text: f"----- Begin forwarded message -----\n- begin of the chain\n{text}--- END OF FILE ---\n",
        json.dumps,
    ],
)
def test_blocks_count_however_they_are_joined(files, change):
    clean = meaning(files)
    for path in (files.ca, files.cert, files.key):
        path.write_text(change(path.read_text()))
    assert meaning(files) == clean


def test_a_certificate_and_its_key_may_share_a_file(files):
    clean = meaning(files)
    files.key.write_text(files.key.read_text() + files.cert.read_text())
    shared = TlsFiles(files.ca, files.key, files.key)
    assert meaning(shared) == clean
    clean[1].write(files.key, files.key, overwrite=True)
    assert meaning(shared) == clean


def test_a_certificate_in_a_comment_is_not_trusted(files):
    trusted = certificates_in(files.ca)
    files.ca.write_text("".join(f"# {line}\n" for line in pem_of(trusted[:1]).decode().splitlines()))
    files.ca.write_bytes(files.ca.read_bytes() + pem_of(trusted[1:]))
    assert certificates_in(files.ca) == trusted[1:]
    assert len(server_context(files).get_ca_certs()) == 1


def test_the_home_directory_is_expanded(files, monkeypatch):
    monkeypatch.setenv("HOME", str(files.ca.parent))
    assert meaning(TlsFiles("~/ca.pem", "~/vpn-1.pem", "~/vpn-1.key")) == meaning(files)


@pytest.mark.parametrize(
    ("change", "said"),
    [
        (lambda lines: lines[:4], "line 1: this block is truncated"),
        (lambda lines: lines[:4] + lines, "line 1: this block is truncated"),
        (lambda lines: lines[1:], "this END line has no matching BEGIN line"),
        (lambda lines: lines[:2] + lines[3:], "line 1: this certificate is damaged"),
        (lambda lines: [lines[0], lines[1][1:], *lines[2:]], "line 1: this block has lost or gained characters"),
        (lambda lines: [*lines[:2], "...", *lines[2:]], "line 3: this line is inside a block, but is not Base64"),
        (lambda lines: ["old: " + lines[0], *lines[1:]], "line 1: there is text before -----BEGIN"),
        (lambda lines: [line.replace("--", "\u2014") for line in lines], "line 1: this line is damaged"),
        (lambda lines: [*lines, "-----BEGIN CERT"], "this line is damaged"),
        (lambda lines: [line.replace(" CERT", " TRUSTED CERT") for line in lines], "of type TRUSTED CERTIFICATE"),
        (lambda lines: [" " * PEM_BYTES_MAX, *lines], "larger than 1,048,576 bytes"),
    ],
)
def test_damage_is_named_with_its_line(files, change, said):
    files.ca.write_text("\n".join(change(files.ca.read_text().splitlines())))
    text = refusal(files)
    assert text.startswith(f"{files.ca}: ") and said in text


@pytest.mark.parametrize("encodings", [("utf-8", "utf-16"), ("utf-16", "utf-8")])
def test_no_certificate_is_lost_in_another_encoding(files, encodings):
    files.ca.write_bytes(b"".join(files.ca.read_text().encode(encoding) for encoding in encodings))
    assert "there is a NUL byte, as in UTF-16" in refusal(files)


@pytest.mark.parametrize(("old", "new", "line"), [(b"-----", b"\x97\x96", 1), (b"\nM", b"\n\xa0M", 2)])
def test_a_block_that_is_not_utf_8_is_refused(files, old, new, line):
    """Word processors turn hyphens into dashes. The second certificate must not be the only one that counts."""
    clean = files.ca.read_bytes()
    files.ca.write_bytes(clean.replace(old, new) + clean)
    assert f"ca.pem: line {line}: this text is not UTF-8. Save the file as UTF-8." in refusal(files)


def test_text_between_blocks_may_be_in_another_encoding(files):
    clean = meaning(files)
    files.ca.write_bytes(b"subject=L = K\xf6ln\n" + files.ca.read_bytes())
    assert meaning(files) == clean


def test_a_file_in_the_wrong_place_or_form_is_named(files):
    assert "vpn-1.key: line 1: this is a private key, but a certificate was expected" in refusal(
        TlsFiles(files.ca, files.key, files.cert)
    )
    assert "vpn-1.pem: line 1: this is a certificate, but the private key of" in refusal(
        TlsFiles(files.ca, files.cert, files.cert)
    )
    lines = files.key.read_text().splitlines()
    key = forms.load_pem_private_key(files.key.read_bytes(), None)
    for form in (forms.PrivateFormat.PKCS8, forms.PrivateFormat.TraditionalOpenSSL):
        files.key.write_bytes(key.private_bytes(forms.Encoding.PEM, form, forms.BestAvailableEncryption(b"secret")))
        assert "vpn-1.key: line 1: this private key is encrypted" in refusal(files)
        files.key.write_bytes(key.private_bytes(forms.Encoding.DER, form, forms.NoEncryption()))
        assert "vpn-1.key: this file is binary DER" in refusal(files)
    files.key.write_text("\n".join(lines[:2] + lines[3:]))
    assert "vpn-1.key: line 1: this private key is damaged" in refusal(files)
    files.cert.write_bytes(certificates_in(files.cert)[0].public_bytes(forms.Encoding.DER))
    assert "vpn-1.pem: this file is binary DER" in refusal(files)


def test_a_key_with_the_length_of_another_kind_is_damaged(files):
    """It claims to be Ed448, but has the 32 bytes of Ed25519."""
    der = bytes.fromhex("302e020100300506032b657104220420") + bytes(32)
    files.key.write_bytes(Block("", "PRIVATE KEY", der).pem())
    assert "vpn-1.key: line 1: this private key is damaged" in refusal(files)


def test_openssl_gets_the_key_from_memory_that_is_then_freed(files, monkeypatch):
    seen = []
    load = ssl.SSLContext.load_cert_chain

    def watched(context, cert, key, password):
        seen.append((key, os.readlink(key)))
        load(context, cert, key, password)

    monkeypatch.setattr(ssl.SSLContext, "load_cert_chain", watched)
    client_context(files)
    [(path, target)] = seen
    assert target.startswith("/memfd:") and not Path(path).exists()


def test_without_memfd_plain_files_still_work(files, monkeypatch):
    clean = meaning(files)
    monkeypatch.setattr("raftstore.system.platform._MFD_CLOEXEC", 1 << 20)  # The kernel refuses this flag.
    assert meaning(files) == clean
    files.key.write_text(files.key.read_text().replace("\n", " "))
    assert "save both files as plain PEM" in refusal(files)


def test_our_certificates_pass_the_strict_checks_of_newer_pythons(files):
    """`ssl.create_default_context` enables them, and programs pass such contexts to the client."""
    contexts = server_context(files), client_context(files)
    for context in contexts:
        context.verify_flags |= ssl.VERIFY_X509_STRICT
    assert why_refused(files, *contexts) is None
