"""Signed chain heads. One that is stored elsewhere proves later that the trail was not rewritten or truncated.

Anyone with a node's key can sign a false head, but cannot change one that is already stored.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, TypedDict, cast

from cryptography import x509

from raftstore.audit.verify import VerifyReport, stops
from raftstore.config import NodeConfig
from raftstore.errors import ConfigError, StorageError
from raftstore.system.file_kinds import SIGNED_HEADS, other_kind
from raftstore.system.text_files import NOT_UTF_8, expanded, is_undecodable, read_lines, with_plain_spaces
from raftstore.transport.certs import node_uri
from raftstore.transport.chains import chain_to, extension_of
from raftstore.transport.pem import certificates_in, foreign_key, key_block_in, pem_of, signing_key
from raftstore.transport.signatures import is_signed, sign
from raftstore.transport.tls import own_certificates, uris_in

HEADS_BYTES_MAX = 256 * 1024 * 1024  # A larger file of signed heads is refused, and has to be split.
HEADS_LINES_MAX = 250_000  # So is one with more lines.
HEAD_CHARS_MAX = 100_000  # A longer line of that file is refused.
HEAD_DEPTH_MAX = 8  # So is one with more deeply nested JSON.

NO_HEAD = "the newest audit files have no chain head to sign; `raftstore audit verify` shows whether they are damaged"

# The signature covers these fields in this order.
_FIELDS = {"cluster": str, "node": str, "number": int, "head": str, "time": str, "certificate": str}
_COMMENTS = ("#", "//", "```")  # The last one surrounds heads that were kept in a ticket or a wiki.
_STRING_OR_BRACKET = re.compile(r'"(?:[^"\\]+|\\.)*+"?|[][{}]')


class VerifiedHead(TypedDict):
    """A line produced by `sign_head`, without its signature."""

    cluster: str
    node: str
    number: int  # of the last event that the head covers
    head: str
    time: str
    certificate: str  # the node's certificate, followed by any intermediate CAs


def sign_head(report: VerifyReport, node: NodeConfig) -> str:
    """Return the chain head at the end of a node's trail as a line of JSON, signed with the node's key."""
    shown = own_certificates(node.cert)
    key = signing_key(key_block_in(node.key, node.cert))
    head = {"cluster": report.cluster, "node": report.node, "number": report.last, "head": report.head.hex()}
    head |= {"time": datetime.now(UTC).isoformat(timespec="seconds"), "certificate": pem_of(shown).decode()}
    with suppress(ValueError):
        signature = sign(key, _signed_bytes(head))
        if is_signed(shown[0], signature, _signed_bytes(head)):
            return json.dumps(head | {"signature": signature.hex()})
    raise foreign_key(node.key, node.cert)


def signed_head(line: str, authorities: Sequence[x509.Certificate]) -> VerifiedHead | None:
    """Return the head in a line, or None unless the node that it names signed it with a certificate from these CAs."""
    if len(line) > HEAD_CHARS_MAX:
        return None
    try:
        objects = list(_objects_in(line.strip(), "head"))
        return _Signers(authorities, "the CA").verified(objects[0], "head") if len(objects) == 1 else None
    except StorageError:
        return None


def read_heads(path: Path, *ca_paths: Path) -> list[VerifiedHead]:
    """Return the heads in a file. Raises StorageError if a line was not signed by the node that it names.

    Its certificate must chain to one of the CAs in `ca_paths`, but may have expired since.
    """
    authorities = [ca for ca_path in ca_paths for ca in certificates_in(ca_path)]
    signers = _Signers(authorities, " or ".join(map(str, ca_paths)))
    heads: list[VerifiedHead] = []
    for place, line in _lines_of(path):
        if not heads and (mistaken := other_kind(line, str(path), SIGNED_HEADS)):
            raise StorageError(mistaken)
        heads += [signers.verified(fields, place) for fields in _objects_in(line, place)]
    if not heads:
        raise StorageError(f"{path}: this file contains no signed chain head")
    return heads


def contradictions(heads: Sequence[VerifiedHead], reports: Sequence[VerifyReport], are_separate: bool) -> list[str]:
    """Return a sentence for each signed head that the trails do not confirm.

    If nodes have separate trails, only the signer's trail counts.
    """
    wanted = {head["number"] for head in heads}
    found = {r.node: {s.number: s.head.hex() for s in stops(r.paths, r.disk) if s.number in wanted} for r in reports}
    sentences = []
    for head in heads:
        trails = (trail for node, trail in found.items() if node == head["node"] or not are_separate)
        reported = {trail.get(head["number"]) for trail in trails} - {None}
        if reported != {head["head"]}:
            problem = "history was rewritten since" if reported else "that event is not in these files"
            sentences.append(f"{head['node']} signed after event {head['number']}, at {head['time']}: {problem}")
    return sentences


class _Signers:
    """Verifies heads. Thousands of them share a certificate, so each certificate is checked and stored only once."""

    def __init__(self, authorities: Sequence[x509.Certificate], source: str) -> None:
        self._authorities = authorities
        self._source = source  # where they come from, for messages
        self._known: dict[str, tuple[str, x509.Certificate]] = {}

    def verified(self, fields: Mapping[str, Any], place: str) -> VerifiedHead:
        head = {name: fields[name] for name in _FIELDS}
        text = head["certificate"]
        try:
            if text not in self._known:
                self._known[text] = text, self._vouched_for(text, place)
            signature = bytes.fromhex(fields["signature"])
        except ValueError, x509.InvalidVersion:
            raise _unsigned(place, "its certificate or its signature is damaged") from None
        head["certificate"], cert = self._known[text]
        if not is_signed(cert, signature, _signed_bytes(head)):
            raise _unsigned(place, "the line was changed after it was signed")
        if uris_in(cert) != [node_uri(head["cluster"], head["node"])]:
            raise _unsigned(place, "its certificate does not belong to the node that it names")
        return cast(VerifiedHead, head)

    def _vouched_for(self, text: str, place: str) -> x509.Certificate:
        chain = chain_to(self._authorities, x509.load_pem_x509_certificates(text.encode()))
        if not chain:
            raise StorageError(
                f"{place}: this was not signed by a node that {self._source} trusts (use --ca for another CA)"
            )
        if any(extension_of(link, x509.NameConstraints) is not None for link in chain[1:-1]):
            advice = "if you trust it, pass its certificate with --ca"
            raise StorageError(f"{place}: an intermediate CA has name constraints, which are not evaluated ({advice})")
        return chain[0]


def _signed_bytes(head: Mapping[str, object]) -> bytes:
    return json.dumps({name: head[name] for name in _FIELDS}).encode()


def _unsigned(place: str, cause: str) -> StorageError:
    return StorageError(f"{place}: this was not signed by a node: {cause}")


def _lines_of(path: Path) -> Iterator[tuple[str, str]]:
    """Yield the location and the text of each line."""
    advice = "Split it, and verify against each part"
    if expanded(path).stat().st_size > HEADS_BYTES_MAX:
        raise StorageError(f"{path}: a file of heads can have at most {HEADS_BYTES_MAX:,} bytes. {advice}.")
    try:
        for number, line in enumerate(read_lines(path, HEAD_CHARS_MAX), start=1):
            if number > HEADS_LINES_MAX:
                raise StorageError(f"{path}: a file of heads can have at most {HEADS_LINES_MAX:,} lines. {advice}.")
            yield f"{path}:{number}", with_plain_spaces(line).strip()
    except ConfigError as problem:
        raise StorageError(str(problem)) from None


def _objects_in(line: str, place: str) -> Iterator[dict[str, Any]]:
    """Yield the heads in a line, up to a comment. There are two if the file once lacked its last newline."""
    while line and not line.startswith(_COMMENTS):
        if _is_too_deep(line):
            raise _unsigned(place, f"it is nested more than {HEAD_DEPTH_MAX} levels deep")
        try:
            fields, end = json.JSONDecoder().raw_decode(line)
        except ValueError:
            if is_undecodable(line):
                raise StorageError(f"{place}: {NOT_UTF_8}") from None
            raise _unsigned(place, "it is truncated, or is not JSON. Each head must be on one line") from None
        if is_undecodable(line[:end]):
            raise StorageError(f"{place}: {NOT_UTF_8}")
        kinds = {name: type(value) for name, value in fields.items()} if isinstance(fields, dict) else None
        if kinds != _FIELDS | {"signature": str}:
            raise _unsigned(place, "it does not have the fields that `raftstore audit head` prints")
        yield fields
        line = line[end:].lstrip(", \t")


def _is_too_deep(text: str) -> bool:
    """Whether the first JSON value in the text is nested so deeply that the parser could overflow the stack."""
    depth = 0
    for token in _STRING_OR_BRACKET.finditer(text):
        depth += (token[0] in "[{") - (token[0] in "]}")
        if not 0 < depth <= HEAD_DEPTH_MAX:
            break
    return depth > HEAD_DEPTH_MAX
