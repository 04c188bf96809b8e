"""Loads the certificate that a command presents, and the CAs that it trusts."""

import ssl
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from raftstore.errors import RaftstoreError
from raftstore.manage.errors import ProcedureError
from raftstore.transport import tls
from raftstore.transport.certs import OPERATOR


class Credentials:
    """A TLS context that follows its files, because `status --watch` and the page outlast renewals and rotations."""

    def __init__(self, ca: Path, cert: Path, key: Path) -> None:
        self._paths = ca, cert, key
        self._stamps = self._current_stamps()
        self._context = _load(*self._paths)

    def context(self) -> ssl.SSLContext:
        """Return the context for a new client. While the files are unusable, as during a copy, it is the last one."""
        stamps = self._current_stamps()
        if stamps != self._stamps:
            with suppress(RaftstoreError):
                self._context = _load(*self._paths)
                self._stamps = stamps
        return self._context

    def _current_stamps(self) -> list[object]:
        return [tls.stamp_of(path) for path in self._paths]


def _load(ca: Path, cert: Path, key: Path) -> ssl.SSLContext:
    for path in (cert, key):
        if not path.exists():
            raise ProcedureError(
                f"{path}: no such file, and nodes accept no commands without it. Copy {cert.name} and "
                f"{key.name} from the machine where you ran `raftstore init`. If you have a certificate of your "
                "own, name it with RAFTSTORE_CERT and RAFTSTORE_KEY."
            )
    own = tls.certificates_in(cert)[0]
    command = f"renew {OPERATOR}" if cert.stem == OPERATOR else tls.renewal_of(own)
    tls.check_dates(cert, own, command, datetime.now(UTC))
    return tls.client_context(tls.TlsFiles(ca, cert, key))
