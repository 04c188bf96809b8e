"""Certificates as other tools generate them: with any kind of key, and with no more extensions than they need."""

import os
from datetime import UTC, datetime, timedelta
from functools import cache
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from raftstore.transport.pem import pem_of

KINDS = {
    "rsa": lambda: rsa.generate_private_key(65_537, 2_048),
    "p384": lambda: ec.generate_private_key(ec.SECP384R1()),
    "ed25519": ed25519.Ed25519PrivateKey.generate,
    "weak": lambda: rsa.generate_private_key(65_537, 1_024),
}


class Made(NamedTuple):
    cert: x509.Certificate
    key: Any

    def save(self, directory, name, *others):
        """Write NAME.pem, followed by the other certificates, and NAME.key in the oldest format for its type."""
        is_edwards = isinstance(self.key, ed25519.Ed25519PrivateKey)
        form = serialization.PrivateFormat.PKCS8 if is_edwards else serialization.PrivateFormat.TraditionalOpenSSL
        key = self.key.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption())
        (directory / f"{name}.pem").write_bytes(pem_of([self.cert, *(other.cert for other in others)]))
        (directory / f"{name}.key").write_bytes(key)
        (directory / f"{name}.key").chmod(0o600)


def authority(name, kind="p384", issuer=None, *extensions, path_length=None):
    """Its key identifier is not derived from its key."""
    identifier = x509.SubjectKeyIdentifier(os.urandom(8))
    return _made(name, kind, issuer, x509.BasicConstraints(True, path_length), identifier, *extensions)


def holder(issuer, uri, kind="p384", *extensions):
    names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri)])
    return _made(uri.rpartition("/")[2], kind, issuer, names, *extensions)


@cache  # RSA keys are slow to generate.
def _key(name, kind):
    return KINDS[kind]()


def _made(name, kind, issuer, *extensions):
    key = _key(name, kind)
    subject = x509.Name.from_rfc4514_string(f"CN={name},O=Example")
    now = datetime.now(UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer.cert.subject if issuer else subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + timedelta(days=400))
    )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=isinstance(extension, x509.BasicConstraints))
    signer = issuer.key if issuer else key
    return Made(builder.sign(signer, None if isinstance(signer, ed25519.Ed25519PrivateKey) else hashes.SHA384()), key)
