"""Three gateways in network namespaces, with many clients.

The clients come from a WireGuard server config, with one IPv4 address each. Their sessions then get endpoints, as
if each client had once been connected and then gone idle, so a gateway that takes a client over sends it a handshake
initiation, which an `AnsweringCrowd` answers. No namespace has a route that leads out of the site.

The file names no `Endpoint`, because gateways would dial those forever, and never be idle.
"""

import asyncio
import os
import re
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path

from jepsen_like.bench.caller_process import BenchFailed
from jepsen_like.cluster.installation import Installation
from jepsen_like.tunnel import waiting
from jepsen_like.tunnel.answering import client_address, client_endpoint
from jepsen_like.tunnel.site import LabSite, Setup
from raftstore.protocol.gateway_names import ASLEEP
from raftstore.system.programs import run
from raftstore.testing.child import dies_with_parent, python_environment
from raftstore.testing.devices import UserspaceDevice
from raftstore.testing.files import CONFIG_NAME
from raftstore.testing.network import PORT, SERVER_KEY, GatewayNetwork
from raftstore.types import Binding
from raftstore.wireguard.clients.keys import ProbeKeys, public_key

CLIENTS_MAX = 30_000  # Their range has room for a few more.
ENDPOINTS_AT_ONCE = 16
TIMEOUT_S = 600.0  # for a command, and for all clients to arrive in devices
COUNT_EVERY_S = 0.02
DUMP_PAUSE_S = 1.0


def client_name(number: int) -> str:
    """Return the name of a client, which is also the id of its session."""
    return f"client-{number}"


async def until[T](ask: Callable[[], Awaitable[T | None]], what: str) -> T:
    """Wait like the tunnel trials, but raise BenchFailed if that takes too long."""
    return await waiting.until(ask, what, BenchFailed)


class GatewaySite(LabSite):
    """The gateways, the commands that an operator runs on one of them, and access to their devices."""

    def __init__(
        self,
        mode: str,
        timing: Mapping[str, int] | None,
        *,
        installation: Installation | None = None,
        **keys: object,
    ) -> None:
        super().__init__(Setup(mode, installation=installation), timing, GatewayNetwork(gateways=3), **keys)
        self._keys: set[str] = set()  # of the clients in the server's file
        self._own_routes: dict[str, int] = {}  # how many routes each host has without clients

    def options(self, node_id: str) -> list[str]:
        """Run the gateways as an operator does."""
        return []

    async def wait_healthy(self) -> None:
        """Wait until all gateways accept clients."""
        await until(self.are_well, "all gateways are healthy")

    async def command(self, *words: str) -> float:
        """Run `raftstore wireguard` with these arguments on the first gateway, and return how many seconds it took."""
        typed = [*self.program(), "wireguard", *words, "--config", str(self.directory / CONFIG_NAME)]
        begun_s = time.monotonic()
        await _output_of([*self.enter(self.node_ids[0]), *typed], f"raftstore wireguard {words[0]}")
        return time.monotonic() - begun_s

    # --- the clients --------------------------------------------------------------------------------------------------
    def write_server_file(self, keys: Sequence[str]) -> Path:
        """Write a WireGuard server config with these peers. Call this while the gateways have no clients."""
        sections = [f"[Interface]\nPrivateKey = {SERVER_KEY}\nListenPort = {PORT}\n"]
        sections += [
            f"[Peer]\n# Name = {client_name(number)}\nPublicKey = {key}\nAllowedIPs = {client_address(number)}/32\n"
            for number, key in enumerate(keys)
        ]
        path = self.directory / "wg0.conf"
        path.write_text("\n".join(sections))
        self._keys = set(keys)
        self._own_routes = {node_id: self._routes(node_id) for node_id in self.node_ids}
        return path

    async def owner(self, session_id: str) -> str:
        """Return the gateway that owns this session."""
        session = await until(partial(self.clients[self.node_ids[0]].get, session_id), f"{session_id} can be read")
        return session.owner

    async def give_endpoints(self) -> None:
        """Write an endpoint into each client's session, as its gateway does for a client that it has heard from."""
        numbers = iter(range(len(self._keys)))

        async def give(number: int) -> bool:
            name = client_name(number)
            session = await self.clients[self.node_ids[0]].get(name, consistency="local")
            binding = Binding(ASLEEP, "udp", client_endpoint(number))
            await self.clients[session.owner].reattach(name, expected_version=session.state_version, binding=binding)
            return True

        async def work() -> None:
            for number in numbers:
                await until(partial(give, number), f"{client_name(number)} gets an endpoint")

        await asyncio.gather(*(work() for _ in range(ENDPOINTS_AT_ONCE)))

    # --- inspecting the WG devices
    # -------------------------------------------------------------------------------------
    async def all_served_at(self, node_ids: Collection[str]) -> float:
        """Wait until the devices of these gateways have all clients, and return when that was, by `time.monotonic`.

        Dumping many peers is expensive and blocks the device. But a gateway adds a route for each peer that it sets,
        and the kernel counts routes cheaply, so the last route gives the time and dumps only confirm it. A single dump
        may miss peers, because a gateway re-adds a peer to repeat its handshake initiation.
        """
        unseen = set(self._keys)
        most_routes = 0
        grown_s = dump_at_s = time.monotonic()
        end_s = grown_s + TIMEOUT_S
        while (now_s := time.monotonic()) < end_s:
            if ended := [node_id for node_id in node_ids if not self.processes[node_id].is_running]:
                raise self._ended(ended[0])
            routes = sum(self._routes(node_id) - self._own_routes[node_id] for node_id in node_ids)
            if routes > most_routes:
                most_routes = routes
                grown_s = now_s
            if routes >= len(self._keys) and now_s >= dump_at_s:
                unseen.difference_update(*map(self.peers, node_ids))
                if not unseen:
                    return grown_s
                dump_at_s = time.monotonic() + DUMP_PAUSE_S
            await asyncio.sleep(COUNT_EVERY_S)
        raise BenchFailed(f"not all {len(self._keys):,} clients were in devices after {TIMEOUT_S:g} s")

    def peers(self, node_id: str) -> list[str]:
        """Return the keys of all clients in the device of a gateway."""
        keys = run("wg", "show", self.tunnels[node_id].name, "peers", within=self.enter(node_id)).split()
        of_probes = public_key(ProbeKeys(SERVER_KEY).private_key(node_id))
        return [key for key in keys if key != of_probes]

    def device_pids(self) -> dict[str, int]:
        """Return the process of each `wireguard-go`. The kernel's devices have none."""
        return {n: each.process.pid for n, each in self.tunnels.items() if isinstance(each, UserspaceDevice)}

    def _routes(self, node_id: str) -> int:
        """Return how many IPv4 routes the gateway's host has, excluding those to its own addresses."""
        statistics = Path(f"/proc/{self.hosts[node_id].pid}/net/fib_triestat").read_text()
        return sum(int(count) for count in re.findall(r"^(?:Main|Id \d+):.*?Prefixes: +(\d+)", statistics, re.S | re.M))


async def _output_of(command: list[str], name: str) -> bytes:
    """Run a command, and return its output. Raises BenchFailed, with this name, if it fails or takes too long."""
    process = await asyncio.create_subprocess_exec(
        *dies_with_parent(),
        *command,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env=python_environment(),
        start_new_session=True,
    )
    try:
        output, errors = await asyncio.wait_for(process.communicate(), TIMEOUT_S)
    except TimeoutError:
        raise BenchFailed(f"`{name}` did not finish within {TIMEOUT_S:g} s") from None
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode != os.EX_OK:
        raise BenchFailed(f"`{name}` failed: {(errors or output).decode(errors='replace').strip()[-1_000:]}")
    return output
