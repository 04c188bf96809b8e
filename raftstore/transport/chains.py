"""Finds the CA that issued a certificate, directly or through intermediate CAs.

For connections, OpenSSL does this. This module is for messages, and for signed heads, whose certificates may have
expired.
"""

from collections.abc import Sequence

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

INTERMEDIATES_MAX = 8  # Further CAs after a certificate are ignored, so it may be rejected as not signed.


def chain_to(authorities: Sequence[x509.Certificate], shown: Sequence[x509.Certificate]) -> list[x509.Certificate]:
    """Return the chain from the first certificate of `shown` to one of `authorities`. It is empty if there is none.

    The other certificates in `shown` may be links in the chain, in any order. Only those that may sign certificates are
    considered.
    """
    chain = [shown[0]]
    intermediates = list(shown[1 : 1 + INTERMEDIATES_MAX])
    while True:
        if authority := _issuer_of(chain[-1], authorities):
            return [*chain, authority]
        link = _issuer_of(chain[-1], [ca for ca in intermediates if may_sign(ca, intermediates_below=len(chain) - 1)])
        if link is None:
            return []
        intermediates.remove(link)
        chain.append(link)


def may_sign(cert: x509.Certificate, intermediates_below: int = 0) -> bool:
    """Return whether the certificate's extensions mark it as a CA."""
    constraints = extension_of(cert, x509.BasicConstraints)
    usage = extension_of(cert, x509.KeyUsage)
    if constraints is None or not constraints.ca or (usage is not None and not usage.key_cert_sign):
        return False
    return constraints.path_length is None or intermediates_below <= constraints.path_length


def has_signed(ca: x509.Certificate, cert: x509.Certificate) -> bool:
    """Return whether `cert` names `ca` as its issuer, and bears its signature."""
    try:
        cert.verify_directly_issued_by(ca)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def is_root(cert: x509.Certificate) -> bool:
    """Return whether the certificate is its own issuer. Old roots have signatures that can no longer be verified."""
    try:
        return cert.subject == cert.issuer
    except ValueError, TypeError:
        return False


def extension_of[Extension: x509.ExtensionType](cert: x509.Certificate, kind: type[Extension]) -> Extension | None:
    """Return an extension of the certificate, or None if it has none of this kind that can be read."""
    try:
        return cert.extensions.get_extension_for_class(kind).value
    except x509.ExtensionNotFound, x509.DuplicateExtension, x509.UnsupportedGeneralNameType, ValueError, TypeError:
        return None


def _issuer_of(cert: x509.Certificate, candidates: Sequence[x509.Certificate]) -> x509.Certificate | None:
    """Return the issuer. A CA may have been renewed with the same key, so the one that expires last wins."""
    issuers = [ca for ca in candidates if has_signed(ca, cert)]
    return max(issuers, key=lambda ca: ca.not_valid_after_utc, default=None)
