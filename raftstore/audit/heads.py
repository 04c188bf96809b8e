"""Signed chain heads. Whoever keeps one elsewhere can prove later that nobody has rewritten the trail."""

from __future__ import annotations

import json
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import TypedDict, cast

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from raftstore.audit.verify import VerifyReport, stops
from raftstore.config import NodeConfig
from raftstore.errors import StorageError
from raftstore.transport.certs import Issued, node_uri
from raftstore.transport.tls import certificates_in, has_signed, uris_in

ALGORITHM = ec.ECDSA(hashes.SHA256())


class SignedHead(TypedDict):
    """A line that `sign_head` has made, without its signature."""

    cluster: str
    node: str
    number: int  # of the last event that the head covers
    head: str
    time: str
    certificate: str


def sign_head(report: VerifyReport, node: NodeConfig) -> str:
    """Return the chain head at the end of a node's trail as a line of JSON, signed with the key of the node."""
    own = Issued.read(node.cert, node.key)
    head = {"cluster": report.cluster, "node": report.node, "number": report.last, "head": report.head.hex()}
    head |= {"time": datetime.now(UTC).isoformat(timespec="seconds"), "certificate": own.cert_pem.decode()}
    key = cast(ec.EllipticCurvePrivateKey, serialization.load_pem_private_key(own.key_pem, password=None))
    return json.dumps(head | {"signature": key.sign(json.dumps(head).encode(), ALGORITHM).hex()})


def read_heads(path: Path, *ca_paths: Path) -> list[SignedHead]:
    """Return the heads in a file. Raises StorageError if a line was not signed by the node that it names.

    One of the authorities in `ca_paths` must have issued its certificate, which may have expired since.
    """
    heads = []
    authorities = [ca for ca_path in ca_paths for ca in certificates_in(ca_path)]
    known_by = " or ".join(map(str, ca_paths))
    for count, line in enumerate(path.read_text(errors="replace").splitlines(), start=1):
        try:
            head = json.loads(line)
            signature = bytes.fromhex(head.pop("signature"))
            cert = x509.load_pem_x509_certificate(head["certificate"].encode())
            key = cast(ec.EllipticCurvePublicKey, cert.public_key())
            key.verify(signature, json.dumps(head).encode(), ALGORITHM)
            is_node = uris_in(cert) == [node_uri(head["cluster"], head["node"])]
        except (ValueError, TypeError, LookupError, AttributeError, InvalidSignature):
            is_node = False
        if not is_node or not any(has_signed(ca, cert) for ca in authorities):
            raise StorageError(f"{path}:{count}: no node that {known_by} knows has signed this (--ca names another)")
        heads.append(head)
    if not heads:
        raise StorageError(f"{path}: there is no signed chain head in this file")
    return heads


def contradictions(heads: Sequence[SignedHead], reports: Sequence[VerifyReport], are_separate: bool) -> list[str]:
    """Return a sentence for each signed head that the trails do not confirm.

    If nodes have separate trails, only that of the node which has signed counts.
    """
    wanted = {head["number"] for head in heads}
    found = {r.node: {s.number: s.head.hex() for s in stops(r.paths) if s.number in wanted} for r in reports}
    sentences = []
    for head in heads:
        trails = (trail for node, trail in found.items() if node == head["node"] or not are_separate)
        told = {trail.get(head["number"]) for trail in trails} - {None}
        if told != {head["head"]}:
            problem = "history was rewritten since" if told else "that event is not in these files"
            sentences.append(f"{head['node']} signed after event {head['number']}, at {head['time']}: {problem}")
    return sentences
