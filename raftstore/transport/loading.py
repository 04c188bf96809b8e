"""Loads the certificates and the key that `pem.py` has read into a TLS context, and explains OpenSSL's errors."""

import os
import ssl
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from cryptography import x509

from raftstore.errors import TransportError
from raftstore.system.platform import create_memory_file
from raftstore.system.text_files import expanded
from raftstore.transport.pem import certificates_in, foreign_key, key_block_in, pem_of, signing_key
from raftstore.transport.signatures import belongs_to

_TOO_WEAK = ("EE_KEY_TOO_SMALL", "CA_KEY_TOO_SMALL", "CA_MD_TOO_WEAK")


def load_authorities(context: ssl.SSLContext, path: str | Path) -> None:
    """Make the context trust the certificates in this file.

    Raises TransportError if the file cannot be used, or if the context turns out to trust other CAs too.
    """
    authorities = certificates_in(path)
    try:
        context.load_verify_locations(cadata=pem_of(authorities).decode())
    except ssl.SSLError:
        raise TransportError(f"{path}: a certificate in this file is damaged (copy the file again)") from None
    if _count_trusted(context) > len(set(authorities)):
        advice = "remove the package or the code that patches the methods of ssl.SSLContext"
        raise TransportError(f"{path}: TLS in this process also trusts CAs that are not in this file ({advice})")


def _count_trusted(context: ssl.SSLContext) -> int:
    """Return how many certificates the context trusts once it is in use, because a patch may add some only then."""
    context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_side=context.protocol == ssl.PROTOCOL_TLS_SERVER)
    return context.cert_store_stats()["x509"]


def load_identity(
    context: ssl.SSLContext, cert_path: str | Path, shown: Sequence[x509.Certificate], key_path: str | Path
) -> None:
    """Make the context present the certificates that were read from `cert_path`. Raises TransportError if it cannot.

    The ssl module loads a key only from a file, so it gets an in-memory file, and no copy of the key reaches a disk.
    Where that is not possible, it reads the original files, and is less tolerant of their formatting.
    """
    block = key_block_in(key_path, cert_path)
    with _in_memory(pem_of(shown) + block.pem()) as clean:
        try:
            # Supplying a passphrase here keeps OpenSSL from prompting for one on the terminal.
            context.load_cert_chain(clean or expanded(cert_path), clean or expanded(key_path), password=lambda: "")
        except OSError as problem:  # includes SSLError
            if not belongs_to(signing_key(block), shown[0]):
                raise foreign_key(key_path, cert_path) from None
            if getattr(problem, "reason", None) in _TOO_WEAK:
                advice = "RSA needs 2,048 bits, and a signature needs SHA-256 or better"
            elif clean is None:
                advice = "this system has no memfd or no /proc, so save both files as plain PEM"
            else:
                advice = "have it issued again"
            what = f"OpenSSL refuses this certificate with {key_path}"
            raise TransportError(f"{cert_path}: {what}: {reason_of(problem)} ({advice})") from None


def reason_of(problem: OSError) -> str:
    """Return the cause of an OpenSSL failure, without the source code locations."""
    return str(getattr(problem, "reason", None) or "it cannot be parsed").lower().replace("_", " ")


@contextmanager
def _in_memory(content: bytes) -> Iterator[str | None]:
    """Yield the path of a file with this content that exists only in memory, or None if the system has none."""
    with ExitStack() as stack:
        path = None
        with suppress(OSError):  # A sandbox may forbid the call.
            file = stack.enter_context(open(create_memory_file("tls"), "wb"))
            file.write(content)
            file.flush()
            path = f"/proc/self/fd/{file.fileno()}"
        yield path if path is not None and os.access(path, os.R_OK) else None
