"""The packets of one binding. **Only a live handle passes a packet,** to the client or to the inner network.

A packet that arrives after the handle has ended goes into the backlog, which the next owner fetches (`relay.py`). It is
still decrypted here, because only this process has the keys and the replay window of this binding.

A NAT can give the client a new address at any time. But anybody can resend an authentic packet from any address, so the
tunnel follows only after the client has answered a challenge from there.
"""

import asyncio
import secrets
import time
from collections.abc import Callable

from raftstore import Binding, Notice, RaftstoreError, SessionHandle

from .channel import Channel
from .logs import log_for
from .protocol import (
    Address,
    Control,
    Data,
    Downstream,
    Message,
    PathChallenge,
    PathResponse,
    Redirect,
    Relayed,
    Upstream,
    decode,
    encode,
    parse_address,
)
from .relay import Backlog
from .tun import SOURCE, Tun, address_in

CHALLENGE_EVERY_S = 0.05  # limits what a client with a forged source address can make this node send there
CHALLENGE_BYTES = 16
REBIND_RETRY_S = 5.0


class Tunnel:
    """Passes the packets of one handle. Without a TUN device it echoes them."""

    def __init__(
        self,
        handle: SessionHandle,
        channel: Channel,
        send: Callable[[Message, Address], None],
        tun: Tun | None,
        passed_bytes: int,
    ) -> None:
        self.handle = handle
        self.channel = channel
        self.remote = parse_address(handle.binding.remote)
        self.passed_bytes = passed_bytes  # in both directions, since the login
        self.heard_s = time.monotonic()
        self.backlog = Backlog()
        self._send = send
        self._tun = tun
        self._notice: Notice | None = None
        self._challenged: Address | None = None
        self._challenge = b""
        self._challenge_at_s = 0.0  # when the next one may be sent
        self._recording: asyncio.Task[None] | None = None

    def may_pass(self) -> bool:
        """Check the handle for each packet. After a pause of this process, packets can arrive before `on_release`."""
        return self.handle.is_live

    # --- packets ------------------------------------------------------------------------------------------------------
    def from_client(self, data: Data, remote: Address) -> None:
        """Raises BadPacket if it is forged, replayed, or from another binding."""
        plain = self.channel.decrypt(data)
        self.heard_s = time.monotonic()
        if isinstance(data, Control):
            self._on_control(decode(plain), remote)
        elif plain:
            self.pass_packet(Upstream, plain)
        else:
            self._answer_keepalive()
        if remote != self.remote:
            self._send_challenge(remote)

    def pass_packet(self, direction: type[Relayed], packet: bytes) -> None:
        """Pass a packet from the client, from the inner network, or from the previous owner."""
        if not self.may_pass():
            self.backlog.add(direction, packet)
        elif direction is Downstream or self._tun is None:
            self.passed_bytes += len(packet)
            self._send(self.channel.encrypt(packet), self.remote)
        elif address_in(packet, SOURCE) == self.handle.session_id:
            self.passed_bytes += len(packet)
            self._tun.write(packet)

    def _answer_keepalive(self) -> None:
        if self.may_pass():
            self._send(self.channel.encrypt(b""), self.remote)
        self._send_redirect()  # An earlier one may have been lost.

    def _send_control(self, message: Message, remote: Address) -> None:
        if self.may_pass():
            self._send(self.channel.encrypt(encode(message), Control), remote)

    # --- a drain ------------------------------------------------------------------------------------------------------
    def send_away(self, notice: Notice) -> None:
        """Ask the client to reconnect at the announced node. This tunnel keeps working until it has."""
        self._notice = notice
        self._send_redirect()

    def _send_redirect(self) -> None:
        if self._notice is not None and self._notice.public_address is not None and self._notice.left_ms:
            self._send_control(Redirect(self._notice.public_address), self.remote)

    # --- a new address ------------------------------------------------------------------------------------------------
    def _send_challenge(self, remote: Address) -> None:
        if time.monotonic() < self._challenge_at_s:
            return
        self._challenge_at_s = time.monotonic() + CHALLENGE_EVERY_S
        if remote != self._challenged:
            self._challenged, self._challenge = remote, secrets.token_bytes(CHALLENGE_BYTES)
        self._send_control(PathChallenge(self._challenge), remote)

    def _on_control(self, message: Message, remote: Address) -> None:
        if remote == self._challenged and message == PathResponse(self._challenge):
            self.remote, self._challenged = remote, None
            if self._recording is None or self._recording.done():
                self._recording = asyncio.create_task(self._record_address())

    async def _record_address(self) -> None:
        """Tell the cluster, for its listings and for the next owner. Packets do not wait for that."""
        log = log_for(self.handle)
        recorded = None
        while self.handle.is_live and recorded != self.remote:
            recorded = self.remote
            try:
                await self.handle.rebind(binding(recorded))
                log.info("the client has a new address, %s", self.handle.binding.remote)
            except RaftstoreError as problem:
                log.info("the client's new address is not recorded yet: %s", problem)
                recorded = None
                await asyncio.sleep(REBIND_RETRY_S)

    def close(self) -> None:
        if self._recording is not None:
            self._recording.cancel()


def binding(remote: Address) -> Binding:
    host, port = remote
    return Binding("tunnel", "udp", f"{host}:{port}")
