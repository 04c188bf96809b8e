"""The probe for `python -m jepsen_like check`: one client, which the check steers through its standard input."""

import asyncio
import secrets
import sys
from contextlib import suppress

from .channel import Channel
from .client import Client
from .keys import User
from .protocol import BadPacket, Bound, Data, Refused

ATTACH_WAIT_S = 2.5  # longer than a node tries
PING_WAIT_S = 0.15


class Probe(Client):
    """Never asks by itself. It keeps the keys of former nodes, to find out whether those still answer."""

    def __init__(self, user: User) -> None:
        super().__init__(user, [], lambda packet: None)
        self._channels: dict[str, Channel] = {}
        self._ping = b""
        self._answered = asyncio.Event()
        self._settled = asyncio.Event()

    async def attach(self, node: str) -> str:
        """Log in at this node, or reattach there. Returns the session's id, or "no"."""
        former = self.channel
        self._settled.clear()
        self.ask(node)
        await _wait(self._settled, ATTACH_WAIT_S)
        return "no" if self.channel is former else self.session_id

    async def ping(self, node: str) -> str:
        """Return whether this node echoes a packet."""
        if node not in self._channels:
            return "no"
        self._ping = secrets.token_bytes(16)  # A late answer to an earlier ping must not count.
        self._answered.clear()
        self.transmit(self._channels[node].encrypt(self._ping), node)
        await _wait(self._answered, PING_WAIT_S)
        return "yes" if self._answered.is_set() else "no"

    def on_bound(self, bound: Bound) -> None:
        super().on_bound(bound)
        assert self.channel is not None
        self._channels[bound.node] = self.channel
        self._settled.set()

    def on_refused(self, refused: Refused) -> None:
        super().on_refused(refused)
        if not self.is_asking:
            self._settled.set()

    def on_data(self, data: Data) -> None:
        for channel in self._channels.values():
            with suppress(BadPacket):
                if channel.decrypt(data) == self._ping:
                    self._answered.set()


async def _wait(event: asyncio.Event, seconds: float) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(event.wait(), seconds)


async def answer_the_check(user: User) -> None:
    probe = Probe(user)
    await probe.open_socket()
    while line := await asyncio.to_thread(sys.stdin.readline):
        match line.split():
            case ["attach", node]:
                print(await probe.attach(node), flush=True)
            case ["ping", node]:
                print(await probe.ping(node), flush=True)
            case _:
                raise ValueError(f"{line.strip()!r} is neither `attach ADDRESS` nor `ping ADDRESS`")
