"""Thousands of clients that complete real handshakes with gateways. They all run in one process, `crowd_process.py`.

Each has a number, which determines its key, its endpoint and its tunnel address. All answer handshake
initiations. The *active* ones also connect on their own, and ping the inside host five times a second until it
answers.
"""

import os
import socket
import sys
import tempfile
from base64 import b64decode, b64encode
from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import blake2s
from ipaddress import ip_network
from pathlib import Path

import orjson

from raftstore.testing.child import ChildProcess, python_environment
from raftstore.testing.namespace import Namespace
from raftstore.testing.network import CLIENTS, SERVER_KEY, SIDES
from raftstore.wireguard.clients.keys import public_key

HOST = f"{SIDES['outer'][0]}.201"  # the address of `GatewayNetwork.near`
FIRST_PORT = 1_024
ANSWER_S = 120.0  # how long the process may take to answer a command

_ADDRESSES = ip_network(CLIENTS[0])


def client_address(number: int) -> str:
    """Return the address of a client in the tunnel. Numbers start at 0."""
    return str(_ADDRESSES[number + 1])


def client_endpoint(number: int) -> str:
    """Return the endpoint that a client sends from."""
    return f"{HOST}:{FIRST_PORT + number}"


def private_key(seed: str, number: int) -> bytes:
    """Return a client's key, derived from this seed and its number."""
    return blake2s(f"{seed} {number}".encode()).digest()


@dataclass(slots=True)
class Tally:
    """What the clients have observed since `begin`. Times come from `time.monotonic`."""

    initiations: int = 0
    cookie_replies: int = 0
    shaken: int = 0  # clients that received an authenticated packet in a gateway-initiated session
    shaken_s: float = 0.0  # when the last of them received it
    shaken_at_last_active: int = 0  # how many had received one when the last active client did
    served: int = 0  # active clients whose ping was answered
    served_s: float = 0.0


class CrowdError(Exception):
    """The client process has exited."""


class AnsweringCrowd:
    """`count` clients on the host `near`. All methods block. Create it in the main thread, like any `ChildProcess`."""

    def __init__(self, near: Namespace, count: int) -> None:
        seed = os.urandom(8).hex()
        self._log = tempfile.NamedTemporaryFile()  # noqa: SIM115 - `close` closes it
        self._line, theirs = socket.socketpair()
        self._line.settimeout(ANSWER_S)
        self._answers = self._line.makefile("rb")
        gateway_key = b64decode(public_key(SERVER_KEY)).hex()
        command = [*near.enter, sys.executable, "-m", "jepsen_like.tunnel.crowd_process", seed, str(count), gateway_key]
        with theirs:
            self.process = ChildProcess(command, log=Path(self._log.name), env=python_environment(), talk=theirs)
        self.keys = [public_key(b64encode(private_key(seed, number)).decode()) for number in range(count)]

    def connect(self, numbers: Iterable[int]) -> None:
        """Make these clients the active ones. They connect, and count as served when their ping is answered."""
        self._order("connect", list(numbers))

    def begin(self) -> None:
        """Reset the tally. Active clients ping in their old sessions, but only gateway-initiated sessions count."""
        self._order("begin")

    def delay(self, delay_s: float = 0.0, *, quiet_s: float = 0.0) -> None:
        """Delay each response by `delay_s`, and hold them all until no initiation has arrived for `quiet_s`."""
        self._order("delay", delay_s, quiet_s)

    def tally(self) -> Tally:
        """Return what the clients have observed."""
        return self._order("tell")

    def _order(self, *words: object) -> Tally:
        try:
            self._line.sendall(orjson.dumps(words) + b"\n")
            return Tally(**orjson.loads(self._answers.readline()))
        except OSError, orjson.JSONDecodeError:
            said = self._log.read().decode(errors="replace")[-1_000:]
            raise CrowdError(f"the client process is not responding: {said}") from None

    def close(self) -> None:
        """Stop the process."""
        self.process.kill()
        self._answers.close()
        self._line.close()
        self._log.close()
