"""The probe for `python -m jepsen_like check`: one client, which the check drives through its standard input."""

import asyncio
import secrets
import sys
from contextlib import suppress

from .channel import Channel
from .client import Client
from .keys import User
from .protocol import Bound, Control, Data, Refused

ATTACH_WAIT_S = 2.5
PING_WAIT_S = 0.15


class Probe(Client):
    """Never reconnects on its own. It keeps the keys of previous bindings, to test whether those are still served."""

    def __init__(self, user: User) -> None:
        super().__init__(user, [], lambda packet: None)
        self._channels: dict[str, Channel] = {}  # the latest one with each node
        self._previous: Channel | None = None  # the one that the last successful `attach` replaced
        self._pinged: Channel | None = None
        self._ping = b""
        self._answered = asyncio.Event()
        self._settled = asyncio.Event()

    async def attach(self, node: str) -> str:
        """Log in at this node, or reconnect there. Returns the session's id, or "no"."""
        previous = self.channel
        self._settled.clear()
        self.ask(node)
        await _wait(self._settled, ATTACH_WAIT_S)
        if self.channel is previous:
            return "no"
        self._previous = previous
        return self.session_id

    async def ping(self, node: str) -> str:
        """Return whether this node echoes a packet."""
        return await self._ping_over(self._channels.get(node))

    async def ping_previous(self) -> str:
        """Return whether a packet with the keys of the previous binding is still echoed."""
        return await self._ping_over(self._previous)

    async def _ping_over(self, channel: Channel | None) -> str:
        if channel is None:
            return "no"
        self._pinged = channel
        self._ping = secrets.token_bytes(16)  # A late answer to an earlier ping must not count.
        self._answered.clear()
        self.transmit(channel.encrypt(self._ping), channel.bound.tunnel)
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

    def on_control(self, control: Control) -> None:
        """Follow no redirect, because the check decides where this client goes."""

    def on_data(self, data: Data) -> None:
        """A packet that a node has relayed comes back under its next owner's keys, so it does not count."""
        if self._pinged is not None and self._pinged.decrypt(data) == self._ping:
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
            case ["ping-previous"]:
                print(await probe.ping_previous(), flush=True)
            case _:
                raise ValueError(f"expected `attach ADDRESS`, `ping ADDRESS` or `ping-previous`, got {line.strip()!r}")
