"""Opens sockets, resolves host names, and describes failures in plain words.

These are small helpers for `dialer.py` and `listener.py`. Host names are resolved in threads, because a name server may
be slow to respond.
"""

import asyncio
import contextlib
import errno
import os
import socket
import ssl
import stat
from collections import OrderedDict
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from raftstore.errors import TransportError
from raftstore.system.descriptors import keep_from_children
from raftstore.system.platform import TCP_KEEPIDLE
from raftstore.system.socket_paths import short_path
from raftstore.system.threads import DaemonExecutor
from raftstore.transport.counters import LinkEvent
from raftstore.transport.interfaces import Endpoint

ADDRESSES_MAX = 4  # how many addresses of one host name are tried
LOOKUPS_MAX = 64  # how many names are resolved concurrently, which is one for each member. Others wait their turn.
NAMES_MAX = 256  # how many names' last addresses are remembered. The one that was resolved longest ago is forgotten.
ANSWER_TIMEOUT_S = 1.0  # how long another process may take to accept a connection on its Unix socket
# The kernel detects a dead peer after 11 seconds: it waits for 5 idle seconds, then sends three probes 2 seconds apart.
_KEEPALIVE = ((TCP_KEEPIDLE, 5), (socket.TCP_KEEPINTVL, 2), (socket.TCP_KEEPCNT, 3))

Resolved = tuple[socket.AddressFamily, tuple[Any, ...]]
_Lookup = asyncio.Future[list[Resolved] | OSError]

NOT_HERE = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
_LISTEN_REMEDIES = {
    errno.EADDRINUSE: "the address is in use (by another raftstore? stop it, or change {key})",
    errno.EADDRNOTAVAIL: "there is no such address on this machine (behind NAT, set {local} to a local address)",
    errno.EACCES: "this user is not allowed to use the port (choose one above 1023)",
}


class AddressMissingError(TransportError):
    """This machine does not have the address. It may get it later, for example from DHCP."""


class LookupTimeoutError(TimeoutError):
    """A host name has not been resolved in time. That says nothing about the host."""


def prepare_socket(sock: socket.socket) -> None:
    """Set the options of a connection's socket.

    Small messages are sent immediately, the kernel notices a dead peer, and a forked child does not keep the connection
    open.
    """
    keep_from_children(sock)
    sock.setblocking(False)
    with contextlib.suppress(OSError):  # If the other side is already gone, the first use of the socket fails.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEPALIVE:
            sock.setsockopt(socket.IPPROTO_TCP, option, value)


class Resolver:
    """Resolves host names in threads, so that a hanging name server cannot block the event loop.

    A lookup takes as long as /etc/resolv.conf allows, which is five seconds for each silent server by default. It goes
    on when its caller gives up. Later callers share it, and `last_known` keeps its answer, however late that is.

    The threads are daemons. Otherwise the process could not exit before the name server has answered. They stay until
    `close`, so that a node can still reconnect when its process can start no further thread.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._threads = DaemonExecutor("raftstore-resolve", LOOKUPS_MAX)
        self._running: dict[Endpoint, _Lookup] = {}
        self._known: OrderedDict[Endpoint, list[Resolved]] = OrderedDict()

    def close(self) -> None:
        """Let the threads exit once their lookups have finished."""
        self._threads.shutdown()

    async def resolve(self, endpoint: Endpoint, timeout_s: float | None = None) -> list[Resolved]:
        """Return the addresses of an endpoint, at most `ADDRESSES_MAX`. They are never cached, so a host may move.

        Raises OSError if the name has no address, and LookupTimeoutError, which is an OSError, after the timeout.
        """
        if endpoint.ip is not None:
            return look_up(endpoint)  # This does not query a name server.
        lookup = self._running.get(endpoint) or self._begin(endpoint)
        await asyncio.wait([lookup], timeout=self._timeout_s if timeout_s is None else timeout_s)
        if not lookup.done():
            raise LookupTimeoutError
        answer = lookup.result()
        if isinstance(answer, OSError):
            raise answer
        return answer

    def last_known(self, endpoint: Endpoint) -> list[Resolved]:
        """Return the answer of the last successful lookup, if any. The host may have moved since."""
        return self._known.get(endpoint, [])

    def _begin(self, endpoint: Endpoint) -> _Lookup:
        loop = asyncio.get_running_loop()
        try:
            self._threads.submit(self._ask, endpoint, loop)
        except RuntimeError as problem:  # This process cannot start another thread now. The caller retries.
            raise OSError(f"the name cannot be resolved: {problem}") from None
        self._running[endpoint] = loop.create_future()
        return self._running[endpoint]

    def _ask(self, endpoint: Endpoint, loop: asyncio.AbstractEventLoop) -> None:
        answer: list[Resolved] | OSError
        try:
            answer = look_up(endpoint)
        except OSError as problem:
            answer = problem
        with contextlib.suppress(RuntimeError):  # The event loop has closed in the meantime.
            loop.call_soon_threadsafe(self._answered, endpoint, answer)

    def _answered(self, endpoint: Endpoint, answer: list[Resolved] | OSError) -> None:
        self._running.pop(endpoint).set_result(answer)
        if not isinstance(answer, OSError):
            self._known[endpoint] = answer
            self._known.move_to_end(endpoint)
            if len(self._known) > NAMES_MAX:
                self._known.popitem(last=False)


def look_up(endpoint: Endpoint) -> list[Resolved]:
    """Return the addresses of an endpoint, or raise OSError. For a host name this blocks, without a timeout."""
    flags = socket.AI_ADDRCONFIG if endpoint.ip is None else socket.AI_NUMERICHOST
    try:
        found = socket.getaddrinfo(endpoint.host, endpoint.port, type=socket.SOCK_STREAM, flags=flags)
    except UnicodeError as problem:
        raise OSError(f"this is not a valid host name: {problem}") from None
    return [(family, tuple(address)) for family, _, _, _, address in found[:ADDRESSES_MAX]]


async def connect(resolved: Resolved, timeout_s: float) -> socket.socket:
    """Connect to an address and return the socket. Raises OSError, or TimeoutError after `timeout_s` seconds."""
    family, address = resolved
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        prepare_socket(sock)
        async with asyncio.timeout(timeout_s):
            await asyncio.get_running_loop().sock_connect(sock, address)
    except BaseException:
        sock.close()
        raise
    return sock


def listen_tcp(who: str, key: str, bind: Endpoint, resolved: Sequence[Resolved], backlog: int) -> list[socket.socket]:
    """Listen on all resolved addresses that this machine has. Returns one socket for each.

    Raises TransportError if none can be used, which is an AddressMissingError if the problem may be temporary. `who`
    and `key` appear in its message. They say who wants to listen, and which key of cluster.conf has the address. A
    socket on "::" accepts IPv4 too.
    """
    sockets: list[socket.socket] = []
    missing: OSError | None = None
    for family, address in resolved:
        try:
            sockets.append(_listening(family, address, backlog))
        except OSError as problem:
            if problem.errno not in NOT_HERE:
                for sock in sockets:
                    sock.close()
                raise _listen_error(who, key, bind, problem) from None
            if missing is None or problem.errno == errno.EADDRNOTAVAIL:
                missing = problem
    if missing is not None and not sockets:
        raise _listen_error(who, key, bind, missing)
    return sockets


def _listening(family: socket.AddressFamily, address: Any, backlog: int) -> socket.socket:
    sock = keep_from_children(socket.socket(family, socket.SOCK_STREAM))
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        sock.bind(address)
        if family == socket.AF_UNIX:
            os.chmod(address, 0o600)  # Before `listen`, so that no other user can have connected in between.
        sock.listen(backlog)
        sock.setblocking(False)
    except BaseException:
        sock.close()
        raise
    return sock


def address_missing(who: str, key: str, bind: Endpoint) -> TransportError:
    """Return the error for an address that this machine does not have."""
    return _listen_error(who, key, bind, OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL)))


def _listen_error(who: str, key: str, bind: Endpoint, problem: OSError) -> TransportError:
    why = _LISTEN_REMEDIES.get(problem.errno or 0) or problem.strerror or str(problem)
    why = why.format(key=key, local="api_bind" if key in ("api", "api_bind") else "bind")
    kind = AddressMissingError if problem.errno == errno.EADDRNOTAVAIL else TransportError
    return kind(f"{who} cannot listen on {bind}: {why}")


def listen_unix(path: Path, backlog: int) -> socket.socket:
    """Listen on a Unix socket that only this user can open.

    If a dead process has left its socket there, this replaces it. If another process still answers on the socket, or if
    there is some other kind of file, this raises TransportError.
    """
    _remove_stale_socket(path)
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with short_path(path) as address:
            return _listening(socket.AF_UNIX, address, backlog)
    except OSError as problem:
        raise _unix_error(path, f"{problem.strerror} (check the directory and its owner)") from None


def _remove_stale_socket(path: Path) -> None:
    try:
        mode = path.lstat().st_mode
    except FileNotFoundError:
        return
    except OSError as problem:
        raise _unix_error(path, f"{problem.strerror} (check the directory)") from None
    if not stat.S_ISSOCK(mode):
        raise _unix_error(path, "the path exists and is not a socket (move it away, or change api)")
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe, short_path(path) as address:
        probe.settimeout(ANSWER_TIMEOUT_S)
        # Any other error means that it is busy, or belongs to another user. Either way, it is in use.
        if probe.connect_ex(address) not in (errno.ECONNREFUSED, errno.ENOENT):
            raise _unix_error(path, "another process is listening on it (is this node already running?)")
    os.unlink(path)


def _unix_error(path: Path, why: str) -> TransportError:
    return TransportError(f"the API socket {path} cannot be opened: {why}")


def hang_up(sock: socket.socket) -> None:
    """Shut down a connection whose socket asyncio is using. asyncio then notices and closes the socket itself."""
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)


def handshake_failure(problem: BaseException) -> LinkEvent:
    """Return the event under which a failed TLS handshake is counted."""
    if isinstance(problem, TimeoutError | ConnectionAbortedError):  # asyncio raises the second for its own timeout.
        return LinkEvent.HANDSHAKE_TIMEOUT
    if isinstance(problem, ssl.SSLError) and not isinstance(problem, ssl.SSLEOFError):
        return LinkEvent.UNAUTHENTICATED_PEER
    return LinkEvent.HANDSHAKE_ABORTED


def in_words(problem: BaseException) -> str:
    """Describe a failure in a few words. They are the same for each attempt, so the log shows them only once."""
    if isinstance(problem, ssl.SSLCertVerificationError):
        return f"its certificate is not accepted: {problem.verify_message}"
    if isinstance(problem, ssl.SSLError):
        return f"TLS failed: {problem.reason or problem}"
    if isinstance(problem, LookupTimeoutError):
        return "the name server did not answer in time"
    if isinstance(problem, TimeoutError):
        return "there was no answer in time"
    if isinstance(problem, OSError) and problem.errno and not isinstance(problem, socket.gaierror):
        return os.strerror(problem.errno)
    if isinstance(problem, OSError) and problem.strerror:
        return problem.strerror
    return str(problem) or type(problem).__name__
