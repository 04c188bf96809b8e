"""The faults that can hit a gateway, and how to heal them."""

import asyncio
import contextlib
import subprocess
from functools import partial

from jepsen_like.tunnel.disks import STALL_MS
from jepsen_like.tunnel.site import ModeSite
from jepsen_like.tunnel.user import User, plug
from jepsen_like.tunnel.waiting import TrialError, until
from raftstore.errors import RaftstoreError
from raftstore.testing.child import EXIT_WAIT_S
from raftstore.testing.devices import FORCE_WIREGUARD_GO, UserspaceDevice, make_device
from raftstore.testing.network import PEER_PORT
from raftstore.types import SessionState

CLIENT = "alice"
ROAMED_BEFORE_MS = 300
STALL = "stall"
FAULTS = {
    "kill": "the process is killed (kill -9), and the kernel keeps running",
    "crash": "the process is killed (kill -9), and the WireGuard device vanishes",
    "off": "all cables are pulled, which looks like a power failure to the other nodes",
    "roam": f"the client changes its port, and {ROAMED_BEFORE_MS} ms later all cables are pulled (shared, floating)",
    "pause": "the process is stopped (SIGSTOP), and resumed when another gateway serves the client",
    "move": "an operator moves the client (shared) or the address (floating)",
    "rehash": "the router sends the client's packets to another gateway (balanced)",
    "drain": "an operator drains the gateway, and then stops it",
    "stop": "the process is shut down gracefully (SIGTERM)",
    "control": "the other nodes are unreachable, but everything else works",
    "outer": "the outer cable is pulled (shared)",
    "rolling": "an upgrade restarts the other gateways, then this one once they are healthy (SIGTERM)",
    "hang": "wireguard-go is stopped (SIGSTOP), followed by a move or a rehash",
    "end": "an operator terminates the client's session, which then restarts",
    "remove": "an operator removes the client, and adds it again",
    STALL: f"the disks of all gateways stall for {STALL_MS // 1_000} s (only on request; needs a C compiler)",
}
NOTHING_HANGS = (
    "The hang fault pauses a process, but kernel WireGuard has none. "
    f"Set {FORCE_WIREGUARD_GO}=1 to try it with wireguard-go."
)
# Drops all packets between one node and the others. Clients' packets still pass.
_CUT_OFF = f"""
table inet cut_off {{
  chain in {{ type filter hook input priority 0; tcp sport {PEER_PORT} drop; tcp dport {PEER_PORT} drop; }}
  chain out {{ type filter hook output priority 0; tcp sport {PEER_PORT} drop; tcp dport {PEER_PORT} drop; }}
}}
"""
_CONNECT_AGAIN = "add table inet cut_off; delete table inet cut_off"  # This also works if there is no such table.


class TunnelFaults:
    """Breaks and heals the gateways of a site. `user` is `CLIENT`."""

    def __init__(self, site: ModeSite, user: User) -> None:
        self._site = site
        self._user = user
        self._switched_off: set[str] = set()

    async def inject(self, fault: str, owner: str) -> None:
        """Inject one of `FAULTS` into the gateway that serves the client."""
        site = self._site
        process = site.processes[owner]
        host = site.hosts[owner]
        match fault:
            case "kill":
                process.kill()
            case "crash":
                process.kill()
                site.tunnels[owner].remove()
            case "off":
                self._switch_off(owner)
            case "roam":
                self._user.roam()
                await asyncio.sleep(ROAMED_BEFORE_MS / 1_000)
                self._switch_off(owner)
            case "pause":
                process.pause()
            case "control":
                host.run("nft", "-f", "-", text=_CUT_OFF)
            case "outer":
                plug(site.net, host, "outer", "down")
            case "move" | "rehash":
                await until(await site.order_to_move(CLIENT, owner), "the client can be moved")
            case "hang":
                await self._hang(owner)
            case "stall":
                assert site.disks is not None
                await site.disks.stall()
            case "end":
                order = await site.order_for(CLIENT, owner, site.clients[owner].terminate)
                await until(order, "the session can be ended")
            case "remove":
                await until(partial(site.change_clients, {CLIENT: None}), "the client can be removed")
                await until(self._has_ended, "the client's session ends")
                await until(partial(site.change_clients, {CLIENT: self._user.entry}), "the client can be added")
            case "drain":
                await until(partial(self._drain, owner), "the gateway can be drained")
                process.terminate()
            case "stop" | "rolling":
                process.terminate()
            case _:
                raise ValueError(f"unknown fault {fault}")

    async def _hang(self, owner: str) -> None:
        tunnel = self._site.tunnels[owner]
        if not isinstance(tunnel, UserspaceDevice):
            raise TrialError(NOTHING_HANGS)
        move = await self._site.order_to_move(CLIENT, owner)
        tunnel.process.pause()
        with contextlib.suppress(RaftstoreError):  # The gateway cannot release the client.
            await move()

    async def _has_ended(self) -> bool:
        return (await self._site.clients["vpn-1"].get(CLIENT)).state is SessionState.TERMINATED

    async def _drain(self, owner: str) -> bool:
        await self._site.clients[owner].drain()
        return True

    def _switch_off(self, node_id: str) -> None:
        self._switched_off.add(node_id)
        self._plug(node_id, "down")

    def _lose_waiting_packets(self, node_id: str) -> None:
        """Drop the packets queued for ARP or NDP at a powered-off gateway, as a real power failure does.

        They have passed the gate while the lease was valid. Delivered now, they would look like a second owner's.
        """
        if node_id in self._switched_off:
            self._switched_off.remove(node_id)
            self._site.hosts[node_id].run("ip", "neighbour", "flush", "all")

    def _plug(self, node_id: str, state: str) -> None:
        for interface in self._site.net.cards:
            plug(self._site.net, self._site.hosts[node_id], interface, state)

    async def restart_others(self, owner: str) -> None:
        """Restart all gateways but this one, the user's usual successors last, so that they have the least time."""
        for other in sorted(self._site.hosts.keys() - {owner}, reverse=True):
            self._site.processes[other].terminate()
            await self.heal(other)

    async def heal(self, node_id: str) -> None:
        """Undo whichever fault has hit this gateway, and wait until all are healthy."""
        site = self._site
        process = site.processes[node_id]
        site.hosts[node_id].run("nft", _CONNECT_AGAIN)
        self._lose_waiting_packets(node_id)
        self._plug(node_id, "up")
        tunnel = site.tunnels[node_id]
        if tunnel.is_removed:
            site.tunnels[node_id] = make_device(site.hosts[node_id])
        elif isinstance(tunnel, UserspaceDevice) and tunnel.process.is_paused:
            tunnel.process.resume()
        if process.is_paused:
            process.resume()
        if process.is_told_to_end:
            with contextlib.suppress(subprocess.TimeoutExpired):
                await asyncio.to_thread(process.wait, EXIT_WAIT_S)
        site.heal_network()
        await until(site.are_well, "all gateways are healthy")
