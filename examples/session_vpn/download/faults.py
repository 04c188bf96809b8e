"""Breaks whichever node carries the download, in one way after another."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing

from raftstore.testing.network import GatewayNetwork
from raftstore.testing.waiting import until

from .network import USER, TunVpn
from .transfer import Transfer
from .wiretap import RunFailed, Wiretap

STEP_BYTES = 100_000  # After each fault this much must arrive.
STEP_WAIT_S = 60.0  # TCP doubles its timeout during a silence, so it can resume long after the tunnel does.
POLL_S = 0.05


class Run:
    """One download, and the wiretap that watches it."""

    def __init__(self, vpn: TunVpn, wiretap: Wiretap) -> None:
        self._vpn = vpn
        self._wiretap = wiretap
        self._turns = wiretap.turns
        self._transfer = Transfer(vpn.net)
        self._download: asyncio.Task[None] | None = None

    async def perform(self) -> None:
        self._vpn.start_client()
        await self._wait(lambda: " serves " in self._vpn.log(USER), f"{USER} logs in")
        self._vpn.route_through_the_tunnel()
        self._download = asyncio.create_task(self._transfer.run())
        try:
            await self._wait_for_bytes("the download begins")
            print(f"{USER} downloads from an inside host, through {self._turns.owner}.", flush=True)
            await self._inject_faults()
            self._transfer.finish()
            await self._wait(self._download.done, "the download ends")
        finally:
            self._download.cancel()
        self._give_verdict()

    async def _inject_faults(self) -> None:
        vpn = self._vpn
        async with self._step("She gets a new address", moves=False):
            vpn.roam()

        async with self._step("{} is killed by SIGKILL") as killed:
            vpn.kill(killed)
        vpn.start(killed)

        async with self._step("{} is frozen by SIGSTOP") as frozen:
            self._turns.note_pause(frozen)
            vpn.freeze(frozen)
        vpn.net.inside.ip(
            "neighbor flush dev inner"
        )  # The inside host asks again, and the frozen node must not answer.
        await self._wait_for_bytes("the inside host finds the owner again")
        vpn.thaw(frozen)

        async with self._step("{} is cut off from its peers") as isolated:
            vpn.cut_off(isolated)
        vpn.heal(isolated)

        async with self._step("{} is drained by SIGTERM") as drained:
            vpn.processes[drained].terminate()

    @asynccontextmanager
    async def _step(self, fault: str, *, moves: bool = True) -> AsyncIterator[str]:
        """Yield the owner of a healthy cluster. Afterwards wait until the download continues, and print its silence."""
        await self._vpn.wait_ready(*self._vpn.node_ids)
        self._wiretap.catch_up()
        owner = self._turns.owner
        fault = fault.format(owner)
        self._transfer.reset_silence()
        yield owner
        if moves:
            await self._wait(lambda: self._turns.owner != owner, f"{fault}, and she is bound again")
        await self._wait_for_bytes(f"{fault}, and the download continues")
        silence_ms = self._transfer.silence_s * 1_000
        print(f"{fault + '.':34} {self._turns.owner} continues after a silence of {silence_ms:,.0f} ms.", flush=True)

    async def _wait_for_bytes(self, what: str) -> None:
        goal = self._transfer.received_bytes + STEP_BYTES
        await self._wait(lambda: self._transfer.received_bytes >= goal, what)

    async def _wait(self, condition: Callable[[], bool], what: str) -> None:
        def holds() -> bool:
            self._wiretap.catch_up()
            if not self._vpn.is_running(USER):
                raise RunFailed(f"the client has exited:\n{self._vpn.log(USER)}")
            if self._download is not None and self._download.done() and (problem := self._download.exception()):
                raise RunFailed(f"the download has failed: {problem}")
            return condition()

        await until(holds, what, within_s=STEP_WAIT_S, poll_s=POLL_S, error=RunFailed)

    def _give_verdict(self) -> None:
        sent, received = self._transfer.sent.hexdigest(), self._transfer.received.hexdigest()
        if sent != received:
            raise RunFailed(f"the download has the SHA-256 {received}, but the inside host has sent {sent}")
        print(f"All {self._transfer.received_bytes:,} bytes have arrived over one connection, with the right SHA-256.")
        packets, nodes = self._turns.forwarded.total(), len(self._turns.forwarded)
        print(f"{nodes} nodes forwarded {packets:,} packets in turn, and none after it had been replaced.")
        if self._turns.late_packets:
            print("The only exception is the one packet that the frozen node had already checked.")


async def show(make_vpn: Callable[[GatewayNetwork], TunVpn] = TunVpn) -> None:
    """Raises RunFailed unless the download arrives intact, and through one node at a time."""
    print("Three nodes start. This is a teaching example, and its protocol has not been reviewed.", flush=True)
    with closing(GatewayNetwork(gateways=3)) as net:
        async with make_vpn(net) as vpn:
            with closing(Wiretap(net.switch)) as wiretap:
                await Run(vpn, wiretap).perform()
