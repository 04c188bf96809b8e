"""Shows which gateway serves each OpenVPN client: from the clients' packets, and from the servers' logs."""

import asyncio
import contextlib
import itertools
import math
import re
import socket
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Self

from jepsen_like.tunnel.user import udp
from jepsen_like.tunnel.waiting import until
from raftstore.testing.network import Namespace
from tests.examples.openvpn_rig import UDP, OpenVpnGateways

PORT = 9000
SEND_INTERVAL_S = 0.25
LOG_LINE = re.compile(r"^(?P<time>\d+\.\d+) \w+ (?:\S+/)?(?P<address>\S+:\d+) (?P<text>.*)", re.MULTILINE)


class Traffic:
    """Each device sends its name to an address that every gateway has inside the tunnel."""

    def __init__(self, site: OpenVpnGateways, devices: dict[str, Namespace], address: str = UDP.address) -> None:
        self._address = address
        self._ears = {node_id: udp(host, "0.0.0.0", PORT) for node_id, host in site.hosts.items()}
        self._mouths = {name: udp(device, "0.0.0.0") for name, device in devices.items()}
        self._heard: dict[str, str] = {}  # the gateway that has received each client's latest packet

    async def __aenter__(self) -> Self:
        self._task = asyncio.create_task(self._keep_sending())
        return self

    async def __aexit__(self, *_exc: object) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        for each in (*self._ears.values(), *self._mouths.values()):
            each.close()

    async def _keep_sending(self) -> None:
        while True:
            for name, mouth in self._mouths.items():
                with contextlib.suppress(OSError):  # There is no route while the client connects.
                    mouth.sendto(name.encode(), (self._address, PORT))
            await asyncio.sleep(SEND_INTERVAL_S)
            for node_id, ear in self._ears.items():
                self._heard |= dict.fromkeys(_received(ear), node_id)

    async def wait_served(self, *node_ids: str) -> float:
        """Wait until each client is heard again at one of these gateways, and return the seconds that this took."""
        begun_s = time.monotonic()
        self._heard.clear()
        await until(lambda: all(self._heard.get(name) in node_ids for name in self._mouths), f"{node_ids} serve all")
        return round(time.monotonic() - begun_s, 1)


def _received(ear: socket.socket) -> Iterator[str]:
    with contextlib.suppress(BlockingIOError):
        while True:
            yield ear.recv(100).decode()


@dataclass
class Login:
    """A connection that has finished its handshake, as its server has logged it."""

    name: str
    node_id: str
    admitted_s: float | None = None
    ended_s: float = math.inf
    is_killed: bool = False


def logins(site: OpenVpnGateways) -> list[Login]:
    found = []
    for node_id in site.hosts:
        by_address: dict[str, Login] = {}
        for line in LOG_LINE.finditer(site.server_log(node_id)):
            login = by_address.get(line["address"])
            if named := re.match(r"\[(.*)\] Peer Connection Initiated", line["text"]):
                by_address[line["address"]] = Login(named[1], node_id)
                found.append(by_address[line["address"]])
            elif login and line["text"].startswith("MULTI: primary virtual IP"):
                login.admitted_s = float(line["time"])
            elif login and "client-instance" in line["text"]:
                login.ended_s = float(line["time"])
                login.is_killed = line["text"].startswith("SIGTERM[soft,]")
    return found


def overlaps(all_logins: list[Login]) -> list[tuple[Login, Login]]:
    """Return the connections of one name that two gateways had admitted at the same time."""
    admitted = sorted((one for one in all_logins if one.admitted_s), key=lambda one: one.admitted_s)
    return [
        (first, later)
        for first, later in itertools.combinations(admitted, 2)
        if first.name == later.name and first.node_id != later.node_id and later.admitted_s < first.ended_s
    ]
