"""The relay's probe for `python -m jepsen_like check`. It plays both ends: one client, and its inside host.

Usage: python -m examples.relay.probe ACCOUNT

**A ping counts when it arrives at the inside host.** A relay that forwards for an ended handle closes the connection a
moment later, so a probe that waited for a reply would never see that mistake.
"""

import secrets
import socket
import sys
import time
from contextlib import ExitStack
from typing import NamedTuple

ATTACH_WAIT_S = 2.5
PING_WAIT_S = 0.3


class Tunnel(NamedTuple):
    """Both ends of one connection through a relay."""

    client: socket.socket
    inside: socket.socket


class Probe:
    """Never closes a tunnel, so that only the relay can end it."""

    def __init__(self, account: str) -> None:
        self._account = account
        self._tunnels: dict[str, Tunnel] = {}  # the latest one through each node
        self._current: Tunnel | None = None
        self._previous: Tunnel | None = None  # the one that the last successful `attach` replaced

    def attach(self, address: str) -> str:
        """Connect through this node. The relay decides whether that is a login or a reconnect."""
        try:
            tunnel = open_tunnel(address, self._account)
        except OSError:
            return "no"
        self._previous = self._current
        self._current = self._tunnels[address] = tunnel
        # The check asks only about packets from the client. This one leaves after its tunnel was replaced.
        if self._previous is not None and arrives(self._previous.inside, self._previous.client):
            return "wrong: a packet from the inside host reached the client over its previous connection"
        return self._account

    def ping(self, address: str) -> str:
        return ping_over(self._tunnels.get(address))

    def ping_previous(self) -> str:
        return ping_over(self._previous)


def open_tunnel(address: str, account: str) -> Tunnel:
    """Connect to a new inside host through the relay at this address. Raises OSError."""
    host, _, port = address.rpartition(":")
    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as unless_ready:
        client = unless_ready.enter_context(socket.create_connection((host, int(port)), ATTACH_WAIT_S))
        client.sendall(f"{account} {listener.getsockname()[1]}\n".encode())
        if not receives(client, b"ready\n", ATTACH_WAIT_S):
            raise ConnectionError(f"{address} has refused {account}")
        inside, _ = listener.accept()
        unless_ready.pop_all()
    return Tunnel(client, inside)


def ping_over(tunnel: Tunnel | None) -> str:
    return "yes" if tunnel is not None and arrives(tunnel.client, tunnel.inside) else "no"


def arrives(sender: socket.socket, receiver: socket.socket) -> bool:
    """Send a line at one end, and return whether it comes out at the other.

    Only that end decides how long to wait.
    """
    # The line is random, because an earlier one that arrives late must not count.
    line = f"{secrets.token_hex(16)}\n".encode()
    try:
        sender.sendall(line)
        return receives(receiver, line, PING_WAIT_S)
    except OSError:
        return False


def receives(receiver: socket.socket, line: bytes, seconds: float) -> bool:
    """Return whether this line comes before the end of the stream. Raises OSError, also if the time is up."""
    deadline = time.monotonic() + seconds
    received = b""
    while line not in received:
        receiver.settimeout(max(deadline - time.monotonic(), 0))
        data = receiver.recv(4096)
        if not data:
            return False
        received += data
    return True


def main(account: str) -> None:
    probe = Probe(account)
    for request in sys.stdin:
        match request.split():
            case ["attach", address]:
                print(probe.attach(address), flush=True)
            case ["ping", address]:
                print(probe.ping(address), flush=True)
            case ["ping-previous"]:
                print(probe.ping_previous(), flush=True)
            case _:
                sys.exit(f"unknown request {request.strip()!r}")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1])
