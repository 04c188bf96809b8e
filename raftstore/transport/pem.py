"""Reads certificates and private keys from PEM files, tolerating what editors, email and secret stores do to them.

Only the blocks count. Text between them, whitespace and anything after a "#" are ignored. Anything that looks like an
incomplete block is an error, so that no certificate is dropped or trusted by accident. No message quotes a file,
because it may hold a key.
"""

import base64
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InternalError, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization

from raftstore.errors import ConfigError, TransportError
from raftstore.system.file_kinds import PEM, other_kind, refuse_binary
from raftstore.system.file_owners import why_unreadable
from raftstore.system.foreign_links import open_input
from raftstore.system.reprs import repr_without
from raftstore.system.text_files import NOT_UTF_8, absolute, decode, expanded, is_undecodable, with_plain_spaces
from raftstore.transport.signatures import SigningKey

# A larger file of certificates or keys is refused. A running node keeps the files that it had.
PEM_BYTES_MAX = 1024 * 1024

_MARKER = re.compile(r"(-----(?:BEGIN|END) [A-Z0-9 ]{1,40}-----)")
_DAMAGED_MARKER = re.compile(  # A comment such as "--- end of the chain ---" is not a marker.
    r"[-\u2010-\u2015]+ ?(BEGIN|END)\s*(\Z|CERT|PRIV|(X509|TRUSTED|EC|RSA|ENCRYPTED)\b)", re.IGNORECASE
)
_WORDS_OF_MARKER = re.compile(r"\b(BEGIN|END)\b")
_ESCAPED_LINE_END = re.compile(r"\\[nr]")  # as in a JSON string or an environment variable
_BASE64 = re.compile(r"[A-Za-z0-9+/=]*")
_DER_BEGINNING = re.compile(rb"\x30(?:\x81.|\x82..|[\x20-\x7f])[\x02\x06\x30]", re.DOTALL)
_COLUMNS = 64

_CERTIFICATES = ("CERTIFICATE", "X509 CERTIFICATE")
_KEYS = ("PRIVATE KEY", "EC PRIVATE KEY", "RSA PRIVATE KEY")
_ENCRYPTED_KEY = "ENCRYPTED PRIVATE KEY"
_IN_WORDS = {
    **dict.fromkeys(_CERTIFICATES, "a certificate"),
    **dict.fromkeys((*_KEYS, _ENCRYPTED_KEY), "a private key"),
    "CERTIFICATE REQUEST": "a certificate signing request",
    "PUBLIC KEY": "a public key",
}


class Block(NamedTuple):
    """The content between a BEGIN line and its END line."""

    place: str  # the file and the line, for messages
    label: str
    der: bytes

    def __repr__(self) -> str:
        return repr_without(self, "der")

    def pem(self) -> bytes:
        """Return the block in the strict form, which every program reads."""
        text = base64.b64encode(self.der).decode()
        lines = [text[start : start + _COLUMNS] for start in range(0, len(text), _COLUMNS)]
        return "\n".join([f"-----BEGIN {self.label}-----", *lines, f"-----END {self.label}-----\n"]).encode()


def certificates_in(path: str | Path) -> list[x509.Certificate]:
    """Return the certificates in a file, which may also hold a key. Raises TransportError if there is none.

    While the CA is being rotated, its file contains both the old and the new certificate.
    """
    blocks = _blocks_in(path)
    certificates = [_certificate(block) for block in blocks if block.label.endswith("CERTIFICATE")]
    if certificates:
        return certificates
    if blocks:
        raise _misplaced(blocks[0], "a certificate")
    raise TransportError(f"{path}: this file contains no PEM certificate")


def key_block_in(path: str | Path, cert_path: str | Path) -> Block:
    """Return the first private key in a file, which may also hold certificates. Raises TransportError if there is none.

    `cert_path` is for messages.
    """
    blocks = _blocks_in(path)
    for block in blocks:
        if block.label == _ENCRYPTED_KEY:
            raise _encrypted(block.place)
        if block.label in _KEYS:
            return block
    if blocks:
        raise _misplaced(blocks[0], f"the private key of {cert_path}")
    raise TransportError(f"{path}: this file must contain the private key of {cert_path}, but it contains no PEM key")


def signing_key(block: Block) -> SigningKey:
    """Return the key in a block. Raises TransportError if it is damaged, or of a kind that TLS 1.3 does not use.

    The primes of an RSA key are not tested, because that would block all of a node's threads for a good fraction of a
    second.
    """
    try:
        key = serialization.load_pem_private_key(block.pem(), password=None, unsafe_skip_rsa_key_validation=True)
    except ValueError, TypeError, InternalError:
        raise TransportError(f"{block.place}: this private key is damaged (copy the file again)") from None
    except UnsupportedAlgorithm:
        key = None
    if not isinstance(key, SigningKey):
        raise TransportError(f"{block.place}: this kind of key is not supported (use RSA, P-256, P-384 or Ed25519)")
    return key


def foreign_key(path: str | Path, cert_path: str | Path) -> TransportError:
    """Return the error for a key that does not belong to the certificate."""
    advice = "use the two files that were created together"
    return TransportError(
        f"{path}: this file must contain the private key of {cert_path}, but contains a different key ({advice})"
    )


def pem_of(certificates: Iterable[x509.Certificate]) -> bytes:
    """Return the content of a file with these certificates, without duplicates."""
    return b"".join(cert.public_bytes(serialization.Encoding.PEM) for cert in dict.fromkeys(certificates))


def _certificate(block: Block) -> x509.Certificate:
    if block.label not in _CERTIFICATES:
        raise _misplaced(block, "a plain certificate")
    try:
        return x509.load_der_x509_certificate(block.der)
    except ValueError, x509.InvalidVersion:
        raise TransportError(f"{block.place}: this certificate is damaged (copy the file again)") from None


def _misplaced(block: Block, wanted: str) -> TransportError:
    found = _IN_WORDS.get(block.label, f"a block of type {block.label}")
    return TransportError(f"{block.place}: this is {found}, but {wanted} was expected")


def _encrypted(place: str) -> TransportError:
    advice = "'openssl pkey -in OLD -out NEW' writes it without a passphrase"
    return TransportError(f"{place}: this private key is encrypted ({advice})")


def _blocks_in(path: str | Path) -> list[Block]:
    try:
        text = _text_of(path)
    except ConfigError as problem:
        raise TransportError(str(problem)) from None
    mistaken = other_kind(text, str(path), PEM)
    try:
        blocks = _blocks_of(_pieces(text, path))
    except TransportError as problem:
        raise TransportError(mistaken or str(problem)) from None
    if mistaken and not blocks:
        raise TransportError(mistaken)
    return blocks


def _blocks_of(pieces: Iterator[_Piece]) -> list[Block]:
    blocks = []
    previous = _Piece("", "")
    for piece in pieces:
        if piece.is_marker("BEGIN"):
            if previous.place == piece.place and not previous.is_marker("END") and previous.text.strip("\"'"):
                raise TransportError(f"{piece.place}: there is text before -----BEGIN (start a new line there)")
            block, previous = _block(piece, pieces)
            blocks.append(block)
        elif piece.is_marker("END"):
            raise TransportError(f"{piece.place}: this END line has no matching BEGIN line (copy the file again)")
        else:
            previous = piece
    return blocks


class _Piece(NamedTuple):
    """A BEGIN or END marker, or the other text of a line."""

    place: str
    text: str

    def __repr__(self) -> str:
        return repr_without(self, "text")

    def is_marker(self, word: str) -> bool:
        return self.text.startswith(f"-----{word} ")


def _pieces(text: str, path: str | Path) -> Iterator[_Piece]:
    for number, line in enumerate(text.replace("\r", "\n").split("\n"), start=1):
        content = _ESCAPED_LINE_END.sub(" ", line.partition("#")[0])
        place = f"{path}: line {number}"
        if is_undecodable(content) and _WORDS_OF_MARKER.search(content):  # Other text between blocks is a comment.
            raise TransportError(f"{place}: {NOT_UTF_8}")
        for part in filter(None, map(str.strip, _MARKER.split(content))):
            if _DAMAGED_MARKER.match(part) and not _MARKER.fullmatch(part):
                raise TransportError(f"{place}: this line is damaged (it needs five hyphens at each end, and capitals)")
            yield _Piece(place, part)


def _block(begin: _Piece, pieces: Iterator[_Piece]) -> tuple[Block, _Piece]:
    """Read to the end of the block. Returns it and its END marker."""
    label = begin.text.strip("-").removeprefix("BEGIN ")
    body: list[_Piece] = []
    for piece in pieces:
        if piece.text == f"-----END {label}-----":
            return _decoded(begin.place, label, body), piece
        if _MARKER.fullmatch(piece.text):
            break
        body.append(piece)
    raise TransportError(
        f"{begin.place}: this block is truncated: it has no -----END {label}----- line (copy it again)"
    )


def _decoded(place: str, label: str, body: list[_Piece]) -> Block:
    if body and body[0].text.startswith("Proc-Type:"):  # the form in which OpenSSL 1 encrypts keys
        return Block(place, _ENCRYPTED_KEY, b"")
    lines = ["".join(piece.text.split()) for piece in body]
    for piece, line in zip(body, lines, strict=True):
        if is_undecodable(line):
            raise TransportError(f"{piece.place}: {NOT_UTF_8}")
        if not _BASE64.fullmatch(line):
            raise TransportError(f"{piece.place}: this line is inside a block, but is not Base64 (copy it again)")
    try:
        return Block(place, label, base64.b64decode("".join(lines), validate=True))
    except ValueError:
        raise TransportError(f"{place}: this block has lost or gained characters (copy the file again)") from None


def _text_of(path: str | Path) -> str:
    try:
        with open_input(expanded(path)) as file:
            data = file.read(PEM_BYTES_MAX + 1)
    except FileNotFoundError:
        advice = "check the path; only a new cluster needs 'raftstore init'"
        raise TransportError(f"{absolute(path)}: no such file ({advice})") from None
    except OSError as problem:
        raise TransportError(f"{path}: this file cannot be read: {why_unreadable(expanded(path), problem)}") from None
    refuse_binary(data, str(path))
    if len(data) > PEM_BYTES_MAX:
        raise TransportError(f"{path}: this file is larger than {PEM_BYTES_MAX:,} bytes (is it the right one?)")
    has_block = b"-----BEGIN " in data
    if _DER_BEGINNING.match(data) and not has_block:
        advice = "convert it with 'openssl x509', 'openssl pkey' or 'openssl pkcs12'"
        raise TransportError(f"{path}: this file is binary DER or PKCS #12, and not PEM ({advice})")
    return with_plain_spaces(decode(data.rstrip(b"\0") if has_block else data, str(path)))
