"""Creates and verifies signatures with each kind of key that TLS 1.3 uses: ECDSA, RSA and EdDSA."""

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, padding, rsa
from cryptography.x509.oid import PublicKeyAlgorithmOID

SigningKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey

_HASH = hashes.SHA256()  # Signed heads do not name their hash, so this stays the same for all curves and releases.


def belongs_to(key: SigningKey, cert: x509.Certificate) -> bool:
    """Return whether this is the private key of the certificate."""
    try:
        return cert.public_key() == key.public_key()
    except ValueError, UnsupportedAlgorithm:
        return False


def sign(key: SigningKey, data: bytes) -> bytes:
    """Return a signature that `is_signed` accepts. Raises ValueError if an RSA key is too small for one."""
    if isinstance(key, ec.EllipticCurvePrivateKey):
        return key.sign(data, ec.ECDSA(_HASH))
    if isinstance(key, rsa.RSAPrivateKey):
        return key.sign(data, padding.PKCS1v15(), _HASH)
    return key.sign(data)


def is_signed(cert: x509.Certificate, signature: bytes, data: bytes) -> bool:
    """Return whether the holder of the certificate has signed the data."""
    try:
        key = cert.public_key()
        if isinstance(key, ec.EllipticCurvePublicKey):
            key.verify(signature, data, ec.ECDSA(_HASH))
        elif isinstance(key, rsa.RSAPublicKey):
            key.verify(signature, data, padding.PKCS1v15(), _HASH)
        elif isinstance(key, ed25519.Ed25519PublicKey | ed448.Ed448PublicKey):
            key.verify(signature, data)
        else:
            return False
    except ValueError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def sign_certificate(
    builder: x509.CertificateBuilder, key: SigningKey, ca: x509.Certificate | None
) -> x509.Certificate:
    """Sign a certificate with the key of `ca`, or with its own key if that is None."""
    if isinstance(key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey):
        return builder.sign(key, None)
    if ca is not None and ca.public_key_algorithm_oid == PublicKeyAlgorithmOID.RSASSA_PSS:
        return builder.sign(key, _HASH, rsa_padding=padding.PSS(padding.MGF1(_HASH), padding.PSS.DIGEST_LENGTH))
    return builder.sign(key, _HASH)
