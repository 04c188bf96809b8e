"""Gateways as users write them: correct ones, and ones with a mistake. Their data paths are files, one per peer.

Like the peers of a WireGuard device, these files outlive the process.
"""

import asyncio
import os
from pathlib import Path

from raftstore import Gateway


def passes(node_id, client, directory):
    """The probe."""
    return (directory / client).exists()


class Correct(Gateway):
    """Has the default gate, and a prefix of its own."""

    prefix = "peer/"

    async def prepare(self):
        self.device = Path(os.environ["RAFTSTORE_CHECK_DIR"])
        await self.attach()

    async def attach(self):
        await asyncio.to_thread(self.gate.attach_tunnel, "vpn0")
        await asyncio.to_thread(self.gate.attach_port, "eth0", 51820)
        await asyncio.to_thread(self.gate.attach_addresses, "eth1", "10.0.0.0/24")

    async def carry(self, session, entry):
        await asyncio.sleep(0.01)  # A real data path takes time, and that must convict no correct gateway.
        (self.device / session.session_id).write_bytes(entry)

    async def release(self, session_id):
        await asyncio.sleep(0.03)  # Meanwhile the check still sees the client, whose release has not returned.
        (self.device / session_id).unlink(missing_ok=True)

    async def endpoints(self):
        found = dict.fromkeys(os.listdir(self.device))
        await asyncio.sleep(0.04)  # So the answer is old when it arrives.
        return found


class Ungated(Correct):
    """Correct too. Its clients wait for it when it is lost."""

    async def attach(self):
        pass


def ungated(node):
    return Ungated(node, gate=None)


class StartsADaemon(Correct):
    """Starts a process that leaves its process group."""

    async def attach(self):
        await super().attach()
        self.daemon = await asyncio.create_subprocess_exec("sleep", "600", start_new_session=True)
        self.device.with_suffix(".pid").write_text(str(self.daemon.pid))


class ReleasesTooEarly(Correct):
    """Only begins to remove the peer."""

    async def release(self, session_id):
        asyncio.get_running_loop().call_later(5, (self.device / session_id).unlink, True)


class ForgetsSilentPeers(Correct):
    """Lists only the peers that have an address."""

    async def endpoints(self):
        return {client: address for client, address in (await super().endpoints()).items() if address}


class AsksItsMemory(Correct):
    """Lists the peers that this process has added, and so none that a crashed one has left."""

    def __init__(self, node):
        super().__init__(node)
        self.added = set()

    async def carry(self, session, entry):
        await super().carry(session, entry)
        self.added.add(session.session_id)

    async def endpoints(self):
        return {client: None for client in await super().endpoints() if client in self.added}


class NeverAttachesTheGate(Correct):
    """Has a gate, which stands before no device."""

    async def attach(self):
        pass


class NeedsTheEntryToRelease(Correct):
    """Looks the peer up in the table, which no longer has a removed one."""

    async def release(self, session_id):
        if session_id in self.clients:
            await super().release(session_id)

    async def endpoints(self):
        found = await super().endpoints()
        await asyncio.sleep(0.4)  # So the check must wait for an answer from after the removal.
        return found


class CarriesOnlyOnce(Correct):
    """Remembers whom it has set up, and does not forget that in `release`."""

    def __init__(self, node):
        super().__init__(node)
        self.set_up = set()

    async def carry(self, session, entry):
        if session.session_id not in self.set_up:
            self.set_up.add(session.session_id)
            await super().carry(session, entry)
