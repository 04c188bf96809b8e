"""A TLS context that behaves like Python's own, even if the program has replaced `ssl.SSLContext`.

Packages such as truststore and pip-system-certs replace that class with a subclass that trusts every CA of the machine.
That suits a program's other connections, but here any holder of such a certificate would be admitted to the cluster.
"""

import socket
import ssl
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    _Original = ssl.SSLContext
else:
    # A replacement derives from the original.
    _Original = next(base for base in reversed(ssl.SSLContext.__mro__) if base.__module__ == "ssl")

_NATIVE_ATTRIBUTES = vars(_Original.__base__)  # of the class that wraps OpenSSL
# The original's setters for these look up the name `ssl.SSLContext`, so they recurse forever once it is replaced.
_SET_NATIVELY = ("maximum_version", "minimum_version", "options", "verify_flags", "verify_mode")


class StandardContext(_Original):
    """Python's own `SSLContext`. It works whether that name is replaced before it is created, afterwards, or never."""

    @property  # type: ignore[misc]
    def __class__(self) -> type[ssl.SSLContext]:  # type: ignore[override]
        """Pass `isinstance(context, ssl.SSLContext)`. Otherwise uvloop refuses the context, and aiohttp ignores it."""
        return ssl.SSLContext

    def wrap_socket(
        self,
        sock: socket.socket,
        server_side: bool = False,
        do_handshake_on_connect: bool = True,
        suppress_ragged_eofs: bool = True,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLSocket:
        """Use the socket class of gevent or eventlet if one has replaced Python's, which no longer works then."""
        options: dict[str, Any] = {
            "server_side": server_side,
            "do_handshake_on_connect": do_handshake_on_connect,
            "suppress_ragged_eofs": suppress_ragged_eofs,
            "server_hostname": server_hostname,
        }
        if ssl.SSLSocket is self.sslsocket_class:
            return super().wrap_socket(sock, session=session, **options)
        return ssl.SSLSocket(sock, _context=self, **options)

    def __setattr__(self, name: str, value: object) -> None:
        if name in _SET_NATIVELY:
            _NATIVE_ATTRIBUTES[name].__set__(self, value)
        else:
            super().__setattr__(name, value)
