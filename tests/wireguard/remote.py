"""A stock client with everything that an entry can specify."""

from typing import Any

from jepsen_like.tunnel.user import SERVER, received, udp
from raftstore.testing.devices import make_device
from raftstore.testing.namespace import Namespace
from raftstore.testing.network import INNER_NETWORKS, INSIDE, PORT, SERVER_KEY, SHARED
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients import entry as clients
from raftstore.wireguard.clients.keys import PresharedKeySeal, new_key, public_key
from tests.wireguard.rig import Gateway, sh

ADDRESSES = ("10.20.128.2", "fd02::8:2")
LISTENS = 4_000  # the port of a client that is dialed


def some_key() -> str:
    return public_key(new_key())


def talk(near: Namespace, own: str, far: Namespace, address: str) -> str:
    """Send until a reply arrives, and return the source address that the far host saw."""
    with udp(near, own) as asking, udp(far, address) as answering:
        sources = []

        def is_answered() -> bool:
            asking.sendto(b"?", answering.getsockname())
            for said, sender in received(answering):
                sources.append(sender[0])
                answering.sendto(said, sender)
            return bool(received(asking))

        wait_until(is_answered)
    return sources[-1]


class Remote:
    """A client with a preshared key. It has the addresses `behind` in addition to its own, and ends with its host."""

    def __init__(
        self,
        host: Namespace,
        addresses: tuple[str, ...] = ADDRESSES,
        *,
        behind: tuple[str, ...] = (),
        reaches: tuple[str, ...] = INNER_NETWORKS,
        dials: str | None = f"{SHARED[0]}:{PORT}",
        **fields: Any,
    ) -> None:
        private = new_key()
        self.host = host
        self.key = public_key(private)
        self.preshared_key = new_key()
        sealed = PresharedKeySeal(SERVER_KEY).seal(self.preshared_key, self.key)
        self.entry = clients.ClientEntry(self.key, addresses, SERVER, sealed_key=sealed, **fields)
        lines = [
            "[Interface]",
            f"PrivateKey = {private}",
            f"ListenPort = {LISTENS}",
            f"Address = {', '.join((*addresses, *behind))}",
            "[Peer]",
            f"PublicKey = {SERVER}",
            f"PresharedKey = {self.preshared_key}",
            f"AllowedIPs = {', '.join(reaches)}",
            *([f"Endpoint = {dials}"] if dials else []),
        ]
        make_device(host).connect("\n".join(lines))

    def come_to(self, gateway: Gateway, remote: str | None = None) -> None:
        gateway.run(gateway.serve(self.entry, remote))

    def talk_to(self, far: Namespace, addresses: tuple[str, ...] = INSIDE) -> None:
        for own, address in zip(self.entry.addresses, addresses, strict=True):
            talk(self.host, own, far, address)

    def mute(self) -> None:
        """Stop initiating handshakes, so that only a gateway that initiates one gets its packets."""
        rule = f"udp dport {PORT} @th,64,8 1 drop"
        sh(self.host, f"nft 'table inet mute {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}'")
