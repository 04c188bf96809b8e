"""Identifies a file by its first bytes, so that passing the wrong file is not reported as corruption.

Code that reads user-supplied files checks here before reporting corruption. A node does not do this for its data
directory, where anything unexpected is corruption.
"""

import codecs
import os
import re
import zlib
from typing import NamedTuple

from raftstore.errors import ConfigError
from raftstore.system.shell import quoted

HEAD_BYTES = 4096  # how many leading bytes determine a file's kind


class FileKind(NamedTuple):
    """A kind of file. `name` completes the sentence "this is"."""

    name: str
    is_text: bool = False
    advice: str = "Is it the right one?"
    compressor: str = ""  # a program that takes the options of gzip
    suffix: str = ""  # of the files that the compressor writes
    extractor: str = ""  # the command that unpacks an archive


class WrongKindError(ConfigError):
    """A binary file was given instead of a text file."""

    def __init__(self, source: str, kind: FileKind) -> None:
        super().__init__(f"{source}: {mismatch(kind, TEXT, source)}")
        self.source = source
        self.kind = kind


def _compressed(program: str, suffix: str) -> FileKind:
    return FileKind(f"a file compressed with {program}", compressor=program, suffix=suffix)


def _encrypted(program: str, *, is_text: bool = False) -> FileKind:
    return FileKind(f"a file encrypted with {program}", is_text, "Decrypt it first.")


GZIP = _compressed("gzip", ".gz")
TAR = FileKind("a tar archive", extractor="tar -xf")
SQLITE = FileKind("an SQLite database")
BACKUP = FileKind("a raftstore backup")
BUNDLE = FileKind("a raftstore bundle", is_text=True)
PEM = FileKind("a PEM file", is_text=True)
AUDIT_FILE = FileKind("an audit file", is_text=True)
SIGNED_HEADS = FileKind("a file of signed chain heads", is_text=True)
CLUSTER_CONF = FileKind("a cluster.conf", is_text=True)
WIREGUARD_CONF = FileKind("a WireGuard configuration", is_text=True)
WIREGUARD_KEY = FileKind("a WireGuard key", is_text=True)
TEXT = FileKind("a text file", is_text=True)
UTF_16 = FileKind("UTF-16 text", True, "If a program such as PowerShell converted it, copy it again in binary mode.")

_BINARY_SIGNATURES = {
    rb"\x1f\x8b\x08": GZIP,
    rb"BZh[1-9]1AY&SY": _compressed("bzip2", ".bz2"),
    rb"\xfd7zXZ\0": _compressed("xz", ".xz"),
    rb"\x28\xb5\x2f\xfd": _compressed("zstd", ".zst"),
    rb"\x04\x22\x4d\x18": _compressed("lz4", ""),  # Some versions unpack to stdout unless that is a terminal.
    rb"PK\x03\x04": FileKind("a zip archive", extractor="unzip"),
    rb"7z\xbc\xaf\x27\x1c": FileKind("a 7z archive", extractor="7z x"),
    rb"(?s).{257}ustar(\0|  \0)": TAR,
    rb"age-encryption\.org/": _encrypted("age"),
    rb"Salted__": _encrypted("openssl enc"),
    rb"\x8c\x0d\x04\x09|\x84\x5e\x03|\x85[\x01\x02]\x0c\x03|\x85\x01\x8c\x03": _encrypted("GnuPG"),
    rb"SQLite format 3\0": SQLITE,
    rb"RSTSNAP": BACKUP,
    rb"RSTRWAL": FileKind("a segment of a node's log"),
    rb"%PDF-": FileKind("a PDF document"),
    rb"\x89PNG\r\n": FileKind("a PNG image"),
    rb"\xff\xd8\xff": FileKind("a JPEG image"),
    rb"\x7fELF": FileKind("a program"),
}
_TEXT_SIGNATURES = {  # These follow any comments and blank lines. The first match counts.
    r"-----BEGIN RAFTSTORE BUNDLE": BUNDLE,
    r"-----BEGIN AGE ENCRYPTED": _encrypted("age", is_text=True),
    r"-----BEGIN PGP MESSAGE": _encrypted("GnuPG", is_text=True),
    r"-----BEGIN ": PEM,
    r"\$ANSIBLE_VAULT;": _encrypted("Ansible Vault", is_text=True),
    r'\{"audit":[0-9]': AUDIT_FILE,
    r'\{"cluster": "[^"]*", "node": "[^"]*", "number"': SIGNED_HEADS,
    r'cluster *= *"': CLUSTER_CONF,
    r"\[(Interface|Peer)\]": WIREGUARD_CONF,
    r"[A-Za-z0-9+/]{43}=\s*\Z": WIREGUARD_KEY,
    r"(?i)<(!doctype html|html)": FileKind("a web page", True, "Did a download fail?"),
    r"\{\\rtf": FileKind("an RTF document", True, "Save it as plain text."),
}
_COMMENTS = re.compile(r"(?:\s|#[^\n]*)*+")
_NOT_IN_TEXT = re.compile("[\0-\x08\x0e-\x19\x1c-\x1f\ufffd]")


def kind_of(data: bytes) -> FileKind | None:
    """Return the kind of the file that begins with these bytes. None means that it is empty, or unknown and binary."""
    head = data[:HEAD_BYTES]
    if head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return UTF_16
    # An incremental decoder tolerates a truncated final character.
    text = codecs.getincrementaldecoder("utf-8-sig")("replace").decode(head)
    if text and not _NOT_IN_TEXT.search(text):
        return _kind_of_text(text) or TEXT
    kind = next((kind for signature, kind in _BINARY_SIGNATURES.items() if re.match(signature, head)), None)
    return TAR if kind is GZIP and _holds_tar(head) else kind


def refuse_binary(data: bytes, source: str) -> None:
    """Raise WrongKindError if the file that begins with these bytes is of a known binary kind."""
    kind = kind_of(data)
    if kind is not None and not kind.is_text:
        raise WrongKindError(source, kind)


def other_kind(text: str, source: str, wanted: FileKind) -> str | None:
    """Return the error message for content of a different known kind, or None.

    A reader that accepts other text around its content must call this only after it has failed to parse the text.
    """
    kind = _kind_of_text(text[:HEAD_BYTES])
    return None if kind is None or kind is wanted else f"{source}: {mismatch(kind, wanted, source)}"


def mismatch(kind: FileKind, wanted: FileKind, source: str) -> str:
    """Return a message that names both kinds and says what to do. `source` is a path or the name of a stream."""
    return f"this is {kind.name}, not {wanted.name}. {_advice(kind, source)}"


def as_argument(path: str) -> str:
    """Return a path quoted for the shell, in a form that cannot be mistaken for an option."""
    return quoted(f"./{path}" if path.startswith("-") else path)


def _advice(kind: FileKind, source: str) -> str:
    if not kind.compressor and not kind.extractor:
        return kind.advice
    if not os.path.isfile(source) or source.startswith(("/dev/stdin", "/dev/fd/")):
        return f"Pipe it through: {kind.compressor} -dc" if kind.compressor else "Unpack it first."
    file = as_argument(source)
    if kind.extractor:
        return f"Unpack it with: {kind.extractor} {file}"
    if kind.suffix and source.endswith(kind.suffix):
        return f"Unpack it with: {kind.compressor} -dk {file}"
    # The content may be secret.
    return f"Unpack it with: (umask 077; {kind.compressor} -dc < {file} > {as_argument(f'{source}.unpacked')})"


def _kind_of_text(text: str) -> FileKind | None:
    content = _COMMENTS.sub("", text, count=1)
    return next((kind for signature, kind in _TEXT_SIGNATURES.items() if re.match(signature, content)), None)


def _holds_tar(gzip_head: bytes) -> bool:
    try:
        content = zlib.decompressobj(wbits=16 + zlib.MAX_WBITS).decompress(gzip_head, HEAD_BYTES)
    except zlib.error:
        return False
    return content[257:262] == b"ustar"
