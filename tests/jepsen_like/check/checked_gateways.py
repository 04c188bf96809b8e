"""Gateways as users write them: correct ones, and ones with a mistake. Their data paths are files, one per peer.

Like the peers of a WireGuard device, these files outlive the process.
"""

import asyncio
import os
import socket
import time
from pathlib import Path

from raftstore import Gateway
from raftstore.gateway import UserSpaceGate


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
        await asyncio.sleep(0.01)  # A real data path takes time, which must not fail a correct gateway.
        (self.device / session.session_id).write_bytes(entry)

    async def release(self, session_id):
        await asyncio.sleep(0.03)  # Until the release returns, the check still sees the client.
        (self.device / session_id).unlink(missing_ok=True)

    async def endpoints(self):
        found = dict.fromkeys(os.listdir(self.device))
        await asyncio.sleep(0.04)  # The answer is stale by the time it arrives.
        return found


class Ungated(Correct):
    """Also correct. Its clients wait for it when it is lost."""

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
    """Returns before the peer has been removed."""

    async def release(self, session_id):
        asyncio.get_running_loop().call_later(5, (self.device / session_id).unlink, True)


class ForgetsSilentPeers(Correct):
    """Lists only the peers that have an address."""

    async def endpoints(self):
        return {client: address for client, address in (await super().endpoints()).items() if address}


class AsksItsMemory(Correct):
    """Lists the peers that this process has added, and so misses those that a crashed process left behind."""

    def __init__(self, node):
        super().__init__(node)
        self.added = set()

    async def carry(self, session, entry):
        await super().carry(session, entry)
        self.added.add(session.session_id)

    async def endpoints(self):
        return {client: None for client in await super().endpoints() if client in self.added}


class NeverAttachesTheGate(Correct):
    """Has a gate, but attaches it to no device."""

    async def attach(self):
        pass


class NeedsTheEntryToRelease(Correct):
    """Looks the peer up in the table, which no longer contains a removed client."""

    async def release(self, session_id):
        if session_id in self.clients:
            await super().release(session_id)

    async def endpoints(self):
        found = await super().endpoints()
        await asyncio.sleep(0.4)  # So the check must wait for an answer from after the removal.
        return found


class CarriesOnlyOnce(Correct):
    """Remembers which clients it has set up, and does not forget them in `release`."""

    def __init__(self, node):
        super().__init__(node)
        self.set_up = set()

    async def carry(self, session, entry):
        if session.session_id not in self.set_up:
            self.set_up.add(session.session_id)
            await super().carry(session, entry)


class AddsARuleEachTime(Correct):
    """Each `carry` appends a rule, and `release` deletes one."""

    async def carry(self, session, entry):
        with (self.device / session.session_id).open("ab") as rules:
            rules.write(b"+")

    async def release(self, session_id):
        path = self.device / session_id
        if path.exists() and path.read_bytes() != b"+":
            path.write_bytes(path.read_bytes()[1:])
        else:
            path.unlink(missing_ok=True)


class FailsForAnAbsentPeer(Correct):
    async def release(self, session_id):
        (self.device / session_id).unlink()


class Careless(Correct):
    """Breaks no guarantee, but `carry` blocks the loop and `release` removes all peers."""

    async def carry(self, session, entry):
        if entry == b"slow":
            time.sleep(0.9)  # noqa: ASYNC251 - its mistake
        await super().carry(session, entry)

    async def release(self, session_id):
        for peer in self.device.iterdir():
            peer.unlink()


def answers(node_id, client, directory):
    """The probe of a data path in user space."""
    with socket.socket(socket.AF_UNIX) as tunnel:
        tunnel.settimeout(0.5)
        tunnel.connect(str(directory / "vpn.sock"))
        tunnel.sendall(client.encode())
        return tunnel.recv(16) == b"pong"


class InUserSpace(Gateway):
    """Correct. It answers each packet itself, and checks its gate first."""

    def __init__(self, node):
        super().__init__(node, gate=UserSpaceGate(node))
        self.peers = set()

    async def prepare(self):
        self.server = await asyncio.start_unix_server(self.answer, Path(os.environ["RAFTSTORE_CHECK_DIR"], "vpn.sock"))

    async def answer(self, reader, writer):
        if self.lets_pass((await reader.read(99)).decode()):
            writer.write(b"pong")
        writer.close()

    def lets_pass(self, client):
        return client in self.peers and self.gate.allows(client)

    async def carry(self, session, entry):
        self.peers.add(session.session_id)

    async def release(self, session_id):
        self.peers.discard(session_id)

    async def endpoints(self):
        return dict.fromkeys(self.peers)


class NeverAsksItsGate(InUserSpace):
    def lets_pass(self, client):
        return client in self.peers
