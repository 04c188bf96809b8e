"""Accepts connections, from other nodes and for the HTTP API, and protects the node from too many of them.

Anyone who can reach the port can open connections. Until a connection has identified itself or sent a request, it is a
*stranger*. Strangers count from the moment they are accepted, even before TLS. If there are too many, the oldest ones
are closed. A client without a certificate thus cannot exhaust the node's file descriptors, and a flood from one host
does not lock the others out.

The listener accepts connections itself instead of leaving that to asyncio, so that no shortage of file descriptors can
silence the node. When the process has none left, the listener closes one connection, so that its client notices, and
then waits a moment before it continues. If the listening socket fails, the listener opens a new one on the same port.

The listener follows its address. It waits for a name server that is not up yet, and rebinds when its host name resolves
to another address of this machine. Whenever other machines cannot reach it, the log says why. If the file of its Unix
socket is deleted, it creates a new one.
"""

import asyncio
import contextlib
import logging
import os
import socket
import ssl
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from raftstore.errors import TransportError
from raftstore.system.descriptors import SHORTAGE
from raftstore.system.tasks import TaskSet
from raftstore.transport import own_address
from raftstore.transport.counters import LinkEvent, Notices
from raftstore.transport.interfaces import Accepted, AcceptLimits, Endpoint
from raftstore.transport.sockets import (
    AddressMissingError,
    Resolved,
    Resolver,
    address_missing,
    handshake_failure,
    hang_up,
    in_words,
    listen_tcp,
    listen_unix,
    prepare_socket,
)

_SUBJECT = "listening"


class Listener:
    """Accepts connections on a TCP address or a Unix socket.

    `who` and `key` appear in messages. They say who listens, and which key of cluster.conf has the address. `make`
    returns the object for a new connection, which counts as unidentified until its `greeted` is done. `tls` returns the
    TLS context for a new connection, so that renewed certificates are used immediately. `count` is called for each
    problem. With `wait_for_address` it is not an error if this machine does not have the address yet.
    """

    def __init__(
        self,
        who: str,
        key: str,
        bind: Endpoint | Path,
        make: Callable[[], Accepted],
        *,
        tls: Callable[[], ssl.SSLContext] | None,
        limits: AcceptLimits,
        count: Callable[[LinkEvent], None],
        notices: Notices,
        stranger_notices: Notices,
        wait_for_address: bool = False,
    ) -> None:
        self.strangers: dict[socket.socket, str] = {}  # with their source addresses, oldest first
        self._sources: Counter[str] = Counter()  # the number of unidentified connections from each address
        self._who = who
        self._key = key
        self.bind = bind  # Updated with the real port once the listener has opened it.
        self._make = make
        self._resolver = Resolver(limits.handshake_timeout_ms / 1000)
        self._tls = tls
        self._limits = limits
        self._count = count
        self._notices = notices
        self._stranger_notices = stranger_notices  # separate, so that unidentified clients cannot suppress other lines
        self._wait_for_address = wait_for_address
        self.has_had_address = False  # whether this machine has ever had the address while the listener was running
        self.has_resolved = False  # whether its host name has ever had an address
        self.on_first_address: Callable[[], None] | None = None  # called when that becomes true
        self.problem: str | None = None  # why the listener cannot be reached
        self._file: os.stat_result | None = None  # what this process has created at the path of a Unix socket
        self._is_out_of_reach = False  # whether that is the state that was last logged
        self._sockets: list[socket.socket] = []
        self._spare: int | None = None  # a spare file descriptor, released when the process runs out
        self._timer: asyncio.TimerHandle | None = None
        self._following: asyncio.Task[None] | None = None
        self._tasks = TaskSet()

    async def start(self) -> None:
        """Start listening. Raises TransportError if the address cannot be used.

        A host name that cannot be resolved is not an error, because after a power outage the name server may be the
        last to start. This method then returns, and the listener retries until it succeeds.
        """
        try:
            await self._open()
        except AddressMissingError as problem:
            if not self._wait_for_address:
                raise
            self._cannot_listen(problem)
        self._follow_after(self._pause_ms())

    async def close(self) -> None:
        """Stop listening, and close the connections that have not identified themselves."""
        self._remove()
        if self._following is not None:
            self._following.cancel()
        self._resolver.close()
        if self._timer is not None:
            self._timer.cancel()
        if self._spare is not None:
            os.close(self._spare)
            self._spare = None
        for sock in self.strangers:
            hang_up(sock)
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=1)

    # --- the sockets

    async def _open(self) -> None:
        """Listen on whatever the address resolves to now. If resolution fails, use its last answer."""
        if isinstance(self.bind, Path):
            self._replace_sockets([listen_unix(self.bind, self._limits.backlog)])
            with contextlib.suppress(OSError):  # The next check finds it missing.
                self._file = self.bind.lstat()
            self._in_reach()
            return
        try:
            resolved = await self._resolver.resolve(self.bind)
        except OSError as problem:  # includes TimeoutError
            resolved = self._resolver.last_known(self.bind)  # A slow name server's answers arrive only this way.
            if not resolved:
                self._cannot_resolve(self.bind, problem)
                return
        self.has_resolved = True
        self._listen_on(self.bind, resolved)

    def _listen_on(self, bind: Endpoint, resolved: list[Resolved]) -> None:
        """Listen on exactly those of the given addresses that this machine has.

        If it has none of them, raise AddressMissingError. The sockets then stay open, because their address may come
        back.
        """
        wanted = {own_address.host_of(one) for one in resolved}
        open_now = {own_address.host_of(own_address.bound_to(sock)): sock for sock in self._sockets}
        kept = [sock for host, sock in open_now.items() if host in wanted]
        new = [one for one in resolved if own_address.host_of(one) not in open_now]
        try:
            opened = listen_tcp(self._who, self._key, bind, new, self._limits.backlog)
        except AddressMissingError:
            if not kept:
                raise
            opened = []
        if opened or len(kept) < len(self._sockets):
            self._is_out_of_reach |= bool(self._sockets)  # This makes the log name the new address.
            self._replace_sockets(kept + opened)
            self.bind = bind._replace(port=self._sockets[0].getsockname()[1])
        self._log_reachability(bind)

    def _replace_sockets(self, sockets: list[socket.socket]) -> None:
        self._pause()
        for sock in self._sockets:
            if sock not in sockets:
                sock.close()
        self._sockets = sockets
        self._accept_again()

    def _has_file(self) -> bool:
        """Return whether the path of a Unix socket still leads to this listener."""
        if not isinstance(self.bind, Path) or self._file is None or not self._sockets:
            return False
        try:
            return os.path.samestat(self._file, self.bind.lstat())
        except OSError:
            return False

    async def _restore_file(self, path: Path) -> None:
        self._is_out_of_reach = True  # This makes the log report the new socket.
        if not os.path.isdir(path.parent.parent):  # noqa: ASYNC240 - Only the socket's own directory is ours to create.
            raise TransportError(f"{self._who} cannot be reached, because {path.parent.parent} is gone")
        await self._open()

    def _remove(self) -> None:
        """Stop listening, and remove the file of a Unix socket, unless something else has taken its place."""
        if isinstance(self.bind, Path) and self._has_file():
            with contextlib.suppress(OSError):
                self.bind.unlink()  # First, because no node replaces the file while this process listens.
        self._stop_listening()

    def _has_address(self) -> bool:
        return any(own_address.is_local(own_address.bound_to(sock)) for sock in self._sockets)

    def _follow_after(self, delay_ms: int) -> None:
        if self._following is not None:
            self._following.cancel()
        self._following = asyncio.get_running_loop().create_task(self._follow(delay_ms))

    async def _follow(self, delay_ms: int) -> None:
        """Open the sockets and keep them on the right address. Each round resolves the name, because it may change."""
        while not self._sockets or isinstance(self.bind, Path) or own_address.can_change(self.bind):
            await asyncio.sleep(delay_ms / 1000)
            try:
                if not isinstance(self.bind, Path):
                    await self._open()
                elif not self._has_file():
                    await self._restore_file(self.bind)
            except TransportError as problem:
                self._cannot_listen(problem)
            delay_ms = self._pause_ms()

    def _pause_ms(self) -> int:
        is_healthy = self._sockets and not self._is_out_of_reach
        return self._limits.check_address_ms if is_healthy else self._limits.resolve_again_ms

    def _stop_listening(self) -> None:
        self._pause()
        for sock in self._sockets:
            sock.close()
        self._sockets = []

    # --- what the log says about the address

    def _log_reachability(self, bind: Endpoint) -> None:
        bound = [own_address.bound_to(sock) for sock in self._sockets]
        hosts = own_address.hosts_in_words(bound)
        named = f"which {self._key} in cluster.conf names"
        has_address = not own_address.can_change(bind) or self._has_address()
        if has_address and not self.has_had_address:
            self.has_had_address = True
            if self.on_first_address is not None:
                self.on_first_address()
        if not self.has_had_address:  # With ip_nonlocal_bind the socket could be bound all the same.
            self._cannot_listen(address_missing(self._who, self._key, bind))
        elif not has_address:
            self._out_of_reach(
                f"{self._who} cannot be reached at {bind}, {named}, because this machine has lost the address {hosts} "
                "(bring the address back, or put the new one in DNS or in cluster.conf)"
            )
        elif own_address.resolves_to_loopback(bind, bound):
            self._out_of_reach(
                f"{bind.host}, {named}, resolves to the loopback address {hosts} here, so no other machine can reach "
                f"{self._who} ({own_address.LOOPBACK_REMEDY})"
            )
        else:
            self._in_reach("" if bind.ip is not None else f", which is {hosts}")

    def _cannot_resolve(self, bind: Endpoint, problem: OSError) -> None:
        if not self._has_address():  # Otherwise a name server that is down does no harm here.
            text = f"{self._who} cannot resolve {bind.host}, which {self._key} in cluster.conf names"
            self._out_of_reach(f"{text}, and {self._tries_again()}: {in_words(problem)} (is the name server up?)")

    def _cannot_listen(self, problem: TransportError) -> None:
        self._out_of_reach(f"{problem}; {self._tries_again()}")

    def _tries_again(self) -> str:
        return f"it retries every {self._limits.resolve_again_ms / 1000:g} s"

    def _out_of_reach(self, why: str) -> None:
        self._is_out_of_reach = True
        self.problem = why
        self._notices.say(_SUBJECT, why)

    def _in_reach(self, more: str = "") -> None:
        self.problem = None
        if self._is_out_of_reach:
            self._is_out_of_reach = False
            self._notices.say(_SUBJECT, f"{self._who} is now listening on {self.bind}{more}")

    # --- accepting

    def _pause(self) -> None:
        for sock in self._sockets:
            asyncio.get_running_loop().remove_reader(sock)

    def _accept_later(self, delay_ms: float) -> None:
        self._pause()
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(delay_ms / 1000, self._accept_again)

    def _accept_again(self) -> None:
        self._hold_spare()
        for sock in self._sockets:
            asyncio.get_running_loop().add_reader(sock, self._acceptable, sock)

    def _acceptable(self, listening: socket.socket) -> None:
        """Accept a few connections, and pause for a time that grows with their number.

        A TLS handshake is CPU-intensive. The pause ensures that a flood of them leaves most of the CPU to the node.
        """
        taken = 0
        while taken < self._limits.accepts_at_once_max:
            try:
                sock, source = listening.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                break
            except OSError as problem:
                if problem.errno in SHORTAGE:
                    self._out_of_descriptors(listening)
                else:
                    self._lost(problem)
                return
            self._take(sock, str(source[0]) if source else "this machine")
            taken += 1
        if taken and self._limits.accept_interval_ms:
            self._accept_later(taken * self._limits.accept_interval_ms)

    def _take(self, sock: socket.socket, source: str) -> None:
        prepare_socket(sock)
        if len(self.strangers) >= self._limits.strangers_max:
            self._evict_one()
        self.strangers[sock] = source
        self._sources[source] += 1
        self._tasks.start(self._greet(sock, source))

    def _evict_one(self) -> None:
        """Close the oldest connection from the address that has the most, so that its flood affects no other host."""
        self._count(LinkEvent.ACCEPT_LIMIT)
        [(source, _)] = self._sources.most_common(1)
        oldest = next(sock for sock, its_source in self.strangers.items() if its_source == source)
        self._forget(oldest)
        hang_up(oldest)
        limit = self._limits.strangers_max
        self._stranger_notices.say(
            f"connections from {source}",
            f"more than {limit} connections have not identified themselves, so the oldest ones are closed",
        )

    def _forget(self, sock: socket.socket) -> None:
        if sock in self.strangers:
            self._sources -= Counter([self.strangers.pop(sock)])

    async def _greet(self, sock: socket.socket, source: str) -> None:
        """Track a new connection until it has identified itself. Every step has a timeout."""
        connection = self._make()
        tls: dict[str, Any] = {}
        if self._tls is not None:
            tls = {"ssl": self._tls(), "ssl_handshake_timeout": self._limits.handshake_timeout_ms / 1000}
        try:
            await asyncio.get_running_loop().connect_accepted_socket(lambda: connection, sock, **tls)
        except OSError as problem:  # includes TimeoutError and SSLError
            event = handshake_failure(problem)
            self._count(event)
            # Connecting and hanging up is harmless. Health checks do it, and so does `raftstore doctor` without a key.
            level = logging.INFO if event is LinkEvent.HANDSHAKE_ABORTED else logging.WARNING
            self._stranger_notices.say(f"connection from {source}, {event}", in_words(problem), level=level)
        else:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.wait([connection.greeted])
        self._forget(sock)

    # --- failures

    def _out_of_descriptors(self, listening: socket.socket) -> None:
        self._count(LinkEvent.FD_EXHAUSTED)
        text = "this process is out of file descriptors, so it accepts no connections for now (raise ulimit -n)"
        self._notices.say(_SUBJECT, text)
        if self._spare is not None:
            os.close(self._spare)
            self._spare = None
            with contextlib.suppress(OSError):
                listening.accept()[0].close()  # This way, one client learns immediately that it cannot connect.
            self._hold_spare()
        self._accept_later(self._limits.relisten_ms)

    def _lost(self, problem: OSError) -> None:
        self._count(LinkEvent.LISTEN_LOST)
        self._out_of_reach(f"the socket on {self.bind} has failed and is being reopened: {in_words(problem)}")
        self._stop_listening()
        self._follow_after(self._limits.relisten_ms)

    def _hold_spare(self) -> None:
        if self._spare is None:
            with contextlib.suppress(OSError):
                self._spare = os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)
