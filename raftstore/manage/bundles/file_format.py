"""The format of a bundle, which is a single file with everything that one node needs.

It is a compressed tar archive in base64, between lines that carry the format version and a checksum:

    -----BEGIN RAFTSTORE BUNDLE FORMAT 1-----
    H4sIAAAAAAAC...
    -----SHA256 9f86d081...-----
    -----END RAFTSTORE BUNDLE-----

Whitespace and any text around these lines are ignored, so a bundle survives a terminal, a Windows editor and a secret
store that joins its lines. The checksum detects corruption. It is not a signature, so the channel must be trusted.

The archive has fixed names, and none of them is ever used as a path. cluster.conf says where each file belongs.
"""

import base64
import gzip
import hashlib
import json
import re
import tarfile
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

from raftstore.config.nodes import NODE_ID
from raftstore.config.reading import CLUSTER_NAME
from raftstore.errors import ConfigError
from raftstore.manage.errors import ProcedureError
from raftstore.system.file_kinds import BUNDLE, other_kind
from raftstore.system.text_files import decode, expanded, read_bytes, with_plain_spaces

BUNDLE_FORMAT = 1
BUNDLE_BYTES_MAX = 32 * 1024 * 1024  # of the file
ARCHIVE_BYTES_MAX = 8 * 1024 * 1024  # of its archive, after decompression

MANIFEST = "manifest.json"
CONFIG = "cluster.conf"
AUTHORITY = "ca.pem"
CERTIFICATE = "node.pem"
KEY = "node.key"
REVOKED = "revoked"
SERVER_KEY = "server.key"
_NEEDED = (MANIFEST, CONFIG, AUTHORITY, CERTIFICATE, KEY)
_ALLOWED = (*_NEEDED, REVOKED, SERVER_KEY)

_END = "-----END RAFTSTORE BUNDLE-----"
_BEGINNING = re.compile(r"-----BEGINRAFTSTOREBUNDLEFORMAT([0-9]{1,9})-----")  # These two match without whitespace.
_ENDING = re.compile(r"-----SHA256([^-]{0,128})-{10}ENDRAFTSTOREBUNDLE-----")
_AGAIN = "Copy it again, or rebuild it with `raftstore bundle`."


class BundleError(ProcedureError):
    """A file is not a bundle, is corrupt, or contains something that a bundle must not contain."""


@dataclass(frozen=True)
class Bundle:
    """The content of a bundle. `files` has the members of the archive by their names, except the manifest."""

    cluster: str
    node_id: str
    made_ms: int = field(compare=False)  # wall clock time. It increases with each new bundle for a node.
    files: Mapping[str, bytes] = field(repr=False)


def pack(bundle: Bundle) -> bytes:
    """Return the file of a bundle."""
    manifest = {"cluster": bundle.cluster, "node": bundle.node_id, "made_ms": bundle.made_ms}
    members = {MANIFEST: json.dumps(manifest).encode() + b"\n", **bundle.files}
    archive = b"".join(_member(name, data, bundle.made_ms // 1000) for name, data in members.items())
    comment = (
        f"# Node {bundle.node_id} of the cluster {bundle.cluster}. This file contains private keys.\n"
        "# Run on its machine: raftstore install FILE\n"
        "# To look inside: grep -v '^[#-]' FILE | base64 -d | tar tzv\n"
    )
    return (comment + armoured(archive + bytes(2 * tarfile.BLOCKSIZE))).encode()


def _member(name: str, data: bytes, made_s: int) -> bytes:
    header = tarfile.TarInfo(name)
    header.size = len(data)
    header.mtime = made_s
    header.mode = 0o600
    return header.tobuf(tarfile.USTAR_FORMAT) + data + bytes(-len(data) % tarfile.BLOCKSIZE)


def armoured(archive: bytes) -> str:
    """Return a tar archive as the text of a bundle."""
    packed = gzip.compress(archive, mtime=0)
    return (
        f"-----BEGIN RAFTSTORE BUNDLE FORMAT {BUNDLE_FORMAT}-----\n"
        f"{base64.encodebytes(packed).decode()}"
        f"-----SHA256 {_checksum(packed)}-----\n"
        f"{_END}\n"
    )


def _checksum(packed: bytes) -> str:
    return hashlib.sha256(packed).hexdigest()


def read_bundle(file: str | Path | IO[bytes]) -> Bundle:
    """Read a bundle from a path, or from an open file such as standard input. Raises BundleError if it is invalid."""
    if isinstance(file, (str, Path)):
        with expanded(file).open("rb") as opened:
            return _read(opened, str(file))
    return _read(file, "standard input")


def _read(file: IO[bytes], source: str) -> Bundle:
    try:
        data = _pasted(file) if file.isatty() else read_bytes(file, source, BUNDLE_BYTES_MAX)
        text = decode(data, source)
    except ConfigError as problem:
        raise BundleError(str(problem)) from None
    try:
        return _bundle_of(_members(_unarmoured(text)))
    except BundleError as problem:
        raise BundleError(other_kind(text, source, BUNDLE) or f"{source}: {problem}") from None


def _pasted(terminal: IO[bytes]) -> bytes:
    """Read up to the last line of the bundle, because a terminal, including that of `ssh -tt`, sends no EOF."""
    data = bytearray()
    while line := terminal.readline(BUNDLE_BYTES_MAX - len(data)):
        data += line
        if _END.encode() in line:
            break
    return bytes(data)


def _unarmoured(text: str) -> bytes:
    """Return the tar archive. A secret store that prints JSON writes each line break as two characters."""
    dense = re.sub(r"\s+|\\[rn]", "", with_plain_spaces(text)).replace("\\/", "/")
    if not dense:
        raise BundleError("it is empty. `raftstore init` and `raftstore bundle` write bundles, such as vpn-1.bundle.")
    beginning = _BEGINNING.search(dense)
    if beginning is None:
        raise BundleError("this is not a bundle, or its beginning is missing. Bundles have names like vpn-1.bundle.")
    if (found := int(beginning[1])) != BUNDLE_FORMAT:
        raise BundleError(f"the bundle has format {found}, and this release reads {BUNDLE_FORMAT}. Upgrade raftstore.")
    if _BEGINNING.search(dense, beginning.end()):
        raise BundleError("it contains several bundles. Pass only the one for this machine's node.")
    ending = _ENDING.search(dense, beginning.end())
    if ending is None:
        raise BundleError(f"the bundle is truncated: its last lines are missing. {_AGAIN}")
    try:
        packed = base64.b64decode(dense[beginning.end() : ending.start()], validate=True)
    except ValueError:
        raise BundleError(f"the bundle is damaged, because characters were lost or changed. {_AGAIN}") from None
    if _checksum(packed) != ending[1]:
        raise BundleError(f"the bundle is damaged, because its checksum is wrong. {_AGAIN}")
    return _decompressed(packed)


def _decompressed(packed: bytes) -> bytes:
    stream = zlib.decompressobj(wbits=16 + zlib.MAX_WBITS)  # which means gzip
    try:
        archive = stream.decompress(packed, ARCHIVE_BYTES_MAX + 1)
    except zlib.error:
        raise _foreign("its archive is not in gzip format") from None
    if len(archive) > ARCHIVE_BYTES_MAX:
        raise _foreign(f"its archive is larger than {ARCHIVE_BYTES_MAX:,} bytes")
    if not stream.eof or stream.unused_data:
        raise _foreign("its archive does not end where it should")
    return archive


def _members(archive: bytes) -> dict[str, bytes]:
    members: dict[str, bytes] = {}
    for header, data in _entries(archive):
        if header.name not in _ALLOWED:
            raise _foreign(f"it contains {header.name!r}, which does not belong in a bundle")
        if header.type != tarfile.REGTYPE:
            raise _foreign(f"its {header.name} is not a regular file")
        if header.name in members:
            raise _foreign(f"it contains {header.name} twice")
        members[header.name] = data
    if missing := [name for name in _NEEDED if name not in members]:
        raise _foreign(f"it lacks {', '.join(missing)}")
    return members


def _entries(archive: bytes) -> Iterator[tuple[tarfile.TarInfo, bytes]]:
    """Yield each header separately. `TarFile` would obey extended headers, and ignore what follows a damaged one."""
    at = 0
    end = len(archive.rstrip(b"\0"))
    while at < end:
        start = at + tarfile.BLOCKSIZE
        try:
            header = tarfile.TarInfo.frombuf(archive[at:start], "ascii", "replace")
        except tarfile.HeaderError:
            raise _foreign("its archive is not in tar format") from None
        if not 0 <= header.size <= len(archive) - start:
            raise _foreign("its archive does not end where it should")
        yield header, archive[start : start + header.size]
        at = start + header.size + -header.size % tarfile.BLOCKSIZE


def _bundle_of(members: dict[str, bytes]) -> Bundle:
    try:
        manifest = json.loads(members.pop(MANIFEST))
    except ValueError, RecursionError:
        manifest = None
    match manifest:
        case {"cluster": str(cluster), "node": str(node_id), "made_ms": int(made_ms)} if (
            CLUSTER_NAME.match(cluster) and NODE_ID.match(node_id) and 0 <= made_ms < 1 << 47
        ):
            return Bundle(cluster, node_id, made_ms, members)
    raise _foreign(f"its {MANIFEST} does not name a cluster, a node and a time")


def _foreign(why: str) -> BundleError:
    return BundleError(f"raftstore did not create this bundle: {why}. Rebuild it with `raftstore bundle`.")
