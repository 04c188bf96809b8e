"""Three gateways, each a `raftstore run` in a network namespace. A stock client keeps working when its gateway dies."""

import asyncio
import contextlib
import itertools

import pytest

from jepsen_like.tunnel.traffic import Traffic
from jepsen_like.tunnel.user import User, why_no_laboratory
from raftstore.manage.wireguard.clients import change_table
from raftstore.testing.network import PORT, SHARED, Site
from raftstore.wireguard.clients import entry as clients
from tests.support.effort import BUSY_TIMING
from tests.wireguard.polling import PATIENCE_S, until_reported

pytestmark = pytest.mark.real_clock

# With this drift, more than a second passes between one gateway stopping and the next one starting.
TIMING = BUSY_TIMING | {"max_clock_drift_ppm": 200_000}
LOST_IN_A_ROW = 10  # a small fraction of what even a busy machine sends in that time


async def test_a_client_survives_the_death_of_its_gateway(monkeypatch: pytest.MonkeyPatch) -> None:
    """The process is killed, and the kernel keeps running. The gate closes long before the next gateway may start."""
    if why := why_no_laboratory():
        pytest.skip(why)
    monkeypatch.setattr("raftstore.testing.processes.READY_WAIT_S", PATIENCE_S)
    async with Site(TIMING) as site:
        with contextlib.closing(User(site.net, site.net.near)) as user:
            entry = {clients.CLIENTS + "alice": user.entry.pack()}
            await change_table(site.clients["vpn-1"], lambda _: {**entry})
            await asyncio.to_thread(user.connect, f"{SHARED[0]}:{PORT}")
            is_known = lambda session: session.binding and session.binding.remote != "none"  # noqa: E731
            lost = (await until_reported(site.clients["vpn-1"], is_known, session="alice")).owner
            user.mute()  # The next gateway must initiate the handshake.
            with contextlib.closing(Traffic(site.net, user)) as traffic:
                site.processes[lost].kill()
                rest = next(api for node_id, api in site.clients.items() if node_id != lost)
                await until_reported(rest, lambda session: session.owner != lost, session="alice")
                sent = traffic.sent
                await asyncio.to_thread(user.talk)
                present_api = site.clients[(await rest.get("alice")).owner]
                reported = await until_reported(
                    present_api, lambda status: status["clients"]["alice"].get("last_handshake")
                )
                assert reported["clients"]["alice"]["arrived_at"] <= reported["clients"]["alice"]["last_handshake"] + 1
                site.start(lost)  # It comes back, and stays empty.
                assert not (await until_reported(site.clients[lost], lambda status: status["ready"]))["clients"]
                await asyncio.to_thread(user.talk)
            former, present = (list(some) for _, some in itertools.groupby(traffic.arrived, lambda packet: packet[1]))
            assert former[-1][0] < sent - LOST_IN_A_ROW and present
