"""Makes the certificates of a cluster, for `raftstore init`, `raftstore cert` and tests.

Each cluster has a private certificate authority (CA), which signs all certificates. A certificate says in one URI what
it is for:

- `raftstore://CLUSTER/NODE` is for a node.
- `raftstore-client://CLUSTER/NAME/ROLE` is for a person or a program that uses the HTTP API. The role says what it may
  do there, see ROLES. Without a role it may only read, unless the cluster is converted (`raftstore/converted.py`).
- `raftstore-client://CLUSTER/NAME/gateway/NODE` is for a program that steers the sessions of one node.

The forms differ, so nobody can pretend to be a node with a certificate for the API. A name has no "/", so nobody gets a
role through a name. `tls.py` reads the URIs.
Private keys are written so that only their owner can read them.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftstore.errors import TransportError
from raftstore.transport.revocations import read_revocations, with_lines
from raftstore.transport.revocations import revoked_path as revoked_path

CA_LIFE = timedelta(days=3_650)
LEAF_LIFE = timedelta(days=730)
BACKDATE = timedelta(days=2)  # New certificates are valid from the past on, for nodes whose clock is a day behind.
ROLES = READ, GATEWAY, OPERATOR = ("read", "gateway", "operator")  # Each may do what the ones before it may.
NODE_URI = re.compile(r"raftstore://([A-Za-z0-9._-]{1,64})/([a-z0-9-]{1,32})\Z")
CLIENT_URI = re.compile(
    r"raftstore-client://([A-Za-z0-9._-]{1,64})/([A-Za-z0-9._@-]{1,64})(?:/(read|operator)|/gateway/([a-z0-9-]{1,32}))?\Z"
)
_COMMON_NAME_MAX = 64  # X.520 allows no longer names here. The URI always has the whole name.


def node_uri(cluster: str, node_id: str) -> str:
    """Return the URI in the certificate of a node."""
    return f"raftstore://{cluster}/{node_id}"


def client_uri(cluster: str, name: str, role: str, node_id: str | None = None) -> str:
    """Return the URI in the certificate of a user of the HTTP API. Raises TransportError if the name is not allowed."""
    uri = "/".join(("raftstore-client:/", cluster, name, role, *([] if node_id is None else [node_id])))
    if CLIENT_URI.match(uri) is None:
        raise TransportError(f"{name}: a name in a certificate must be 1 to 64 of A-Z, a-z, 0-9, '.', '_', '-' and '@'")
    return uri


def read_file(path: str | Path) -> bytes:
    """Return the content of a certificate or a key. Raises TransportError, which names the file, if that fails."""
    try:
        return Path(path).read_bytes()
    except FileNotFoundError:
        raise TransportError(f"{path}: there is no such file ('raftstore init' makes those of a new cluster)") from None
    except OSError as problem:
        raise TransportError(f"{path}: this file cannot be read: {problem.strerror}") from None


def read_revoked(ca_path: str | Path) -> dict[str, float]:
    """Return whose certificates are revoked. Those count no more that began to be valid before the time of their name.

    `revocations.py` describes the list. Raises TransportError if it cannot be read.
    """
    return read_revocations(ca_path).before


def add_revoked(ca_path: str | Path, names: Iterable[str], now: datetime) -> None:
    """Add a line for each of these names to the list. Nobody can see a half-written file."""
    lines = [f"{name} {now:%Y-%m-%dT%H:%M:%SZ}" for name in names]
    _write(revoked_path(ca_path).resolve(), with_lines(ca_path, lines), 0o644)


@dataclass(frozen=True, slots=True)
class Issued:
    """A certificate and its private key, both in PEM. A CA also knows what is revoked, see `read_revoked`."""

    cert_pem: bytes
    key_pem: bytes
    revoked: Mapping[str, float] = field(default_factory=dict)

    def write(self, cert_path: str | Path, key_path: str | Path, *, overwrite: bool = False) -> None:
        """Write both files. Raises FileExistsError if one exists, unless `overwrite` is set.

        Nobody can see a half-written file. But a running node may read one file before the other one is replaced. Then
        it logs that the two do not match, keeps the former ones, and reads both again for its next connection.
        """
        if not overwrite:
            for path in (cert_path, key_path):
                if os.path.lexists(path):
                    raise FileExistsError(f"{path} exists. Choose another name or directory, or move the file away.")
        _write(Path(key_path), self.key_pem, 0o600)
        _write(Path(cert_path), self.cert_pem, 0o644)

    @classmethod
    def read(cls, cert_path: str | Path, key_path: str | Path) -> Issued:
        """Read a certificate and its key, usually those of the CA. Raises TransportError if one cannot be read."""
        return cls(read_file(cert_path), read_file(key_path), read_revoked(cert_path))


def create_ca(cluster: str, *, now: datetime | None = None) -> Issued:
    """Make a new CA for a cluster. It can sign certificates of nodes and users, but no further CAs."""
    return _issue(None, f"{cluster} raftstore CA", CA_LIFE, now)


def issue_node(
    ca: Issued,
    cluster: str,
    node_id: str,
    hosts: Iterable[str] = (),
    *,
    now: datetime | None = None,
) -> Issued:
    """Make the certificate of a node.

    `hosts` are its host names and addresses. raftstore itself does not look at them, but other clients of the HTTP API
    do, for example curl.
    """
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(node_uri(cluster, node_id))]
    names += [_host_name(host) for host in hosts]
    usage = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
    return _leaf(ca, node_id, names, usage, now)


def issue_client(ca: Issued, cluster: str, name: str, role: str, node_id: str | None = None) -> Issued:
    """Make a certificate for a person or a program that uses the HTTP API over TCP. Other nodes do not accept it.

    The role GATEWAY needs the id of the node whose sessions the holder may steer.
    """
    uri = x509.UniformResourceIdentifier(client_uri(cluster, name, role, node_id))
    return _leaf(ca, name, [uri], (ExtendedKeyUsageOID.CLIENT_AUTH,))


def _leaf(
    ca: Issued,
    common_name: str,
    names: Sequence[x509.GeneralName],
    usage: Iterable[x509.ObjectIdentifier],
    now: datetime | None = None,
) -> Issued:
    before = ca.revoked.get(common_name, 0)
    if before == inf:
        raise TransportError(f"{common_name}: all certificates of this name are revoked (delete its line in the list)")
    purpose = x509.ExtendedKeyUsage(usage)
    holder = x509.SubjectAlternativeName(names)
    return _issue(_load_ca(ca), common_name, LEAF_LIFE, now, purpose, holder, not_before=before)


def _load_ca(ca: Issued) -> tuple[x509.Name, ec.EllipticCurvePrivateKey]:
    try:
        cert = x509.load_pem_x509_certificate(ca.cert_pem)
        key = serialization.load_pem_private_key(ca.key_pem, password=None)
    except (ValueError, TypeError) as problem:
        raise TransportError(f"the certificate or the key of the CA is not valid PEM: {problem}") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey) or cert.public_key() != key.public_key():
        raise TransportError(
            "the key of the CA does not belong to its certificate (use the two files that were made together)"
        )
    return cert.subject, key


def _issue(
    ca: tuple[x509.Name, ec.EllipticCurvePrivateKey] | None,
    subject: str,
    life: timedelta,
    now: datetime | None,
    *extensions: x509.ExtensionType,
    not_before: float = 0,
) -> Issued:
    """Make a certificate with a new key. Without a CA it signs itself, and is a CA."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, subject[:_COMMON_NAME_MAX])])
    issuer, issuer_key = ca or (name, key)
    start = datetime.now(UTC) if now is None else now
    usage = x509.KeyUsage(
        digital_signature=ca is not None,
        key_cert_sign=ca is None,
        crl_sign=ca is None,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    builder = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(max(start - BACKDATE, datetime.fromtimestamp(not_before, UTC)))
        .not_valid_after(start + life)
        .add_extension(x509.BasicConstraints(ca=ca is None, path_length=0 if ca is None else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()), critical=False)
    )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    key_pem = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return Issued(builder.sign(issuer_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM), key_pem)


def _host_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _write(path: Path, data: bytes, mode: int) -> None:
    """Write a new file beside the old one, and then replace the old one in a single step.

    So nobody ever reads half a certificate. The new file has its final mode from the beginning, so other users cannot
    read a private key even for a moment.
    """
    with TemporaryDirectory(prefix=".new-", dir=path.parent) as aside:
        new = Path(aside, path.name)
        with open(os.open(new, os.O_WRONLY | os.O_CREAT, mode), "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        new.replace(path)
