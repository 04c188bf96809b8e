"""Certificates and revocation lists for OpenVPN that expire on any day, also in the past."""

from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

EXPIRED = -1  # days from now
VALID = 30


def day(number: int) -> datetime:
    return datetime.now(UTC) + timedelta(days=number)


class Identity(NamedTuple):
    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @property
    def pem(self) -> str:
        return self.certificate.public_bytes(Encoding.PEM).decode()

    @property
    def key_pem(self) -> str:
        return self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()

    def revocation_list(self, days: int = VALID, entries: int = 0) -> str:
        revoked = [x509.RevokedCertificateBuilder(number + 1, day(-9)).build() for number in range(entries)]
        builder = x509.CertificateRevocationListBuilder(self.certificate.subject, day(-9), day(days), [], revoked)
        builder = builder.add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key()), False
        )
        return builder.sign(self.key, hashes.SHA256()).public_bytes(Encoding.PEM).decode()


def issue(
    name: str,
    by: Identity | None = None,
    days: int = VALID,
    key: ec.EllipticCurvePrivateKey | None = None,
    *,
    serial: int | None = None,
    extension: x509.ExtensionType | None = None,
) -> Identity:
    """Return a certificate, which is an authority's if its name ends with CA. Without `by` it signs itself."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    issuer, signer = (by.certificate.subject, by.key) if by else (subject, key)
    builder = x509.CertificateBuilder(
        issuer, subject, key.public_key(), serial or x509.random_serial_number(), day(-9), day(days)
    )
    if extension is not None:
        builder = builder.add_extension(extension, False)
    builder = builder.add_extension(x509.BasicConstraints(name.endswith("CA"), None), True)
    builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
    builder = builder.add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), False)
    return Identity(builder.sign(signer, hashes.SHA256()), key)
