"""Three real gateways and two real clients that get no answers: how `raftstore status` reports it."""

import asyncio
import contextlib

import pytest

from jepsen_like.tunnel.site import LabSite, Setup
from jepsen_like.tunnel.user import Crowd, udp, why_no_laboratory
from raftstore import manage
from raftstore.errors import RaftstoreError
from raftstore.manage import Condition
from raftstore.manage.views import answers
from raftstore.testing.network import INSIDE, GatewayNetwork
from raftstore.testing.waiting import until
from tests.support.effort import BUSY_TIMING

pytestmark = pytest.mark.real_clock

WAIT_S = 90
ASK_EVERY_S = 0.2
# A gateway's firewall inspection cannot evaluate a rule with a mark, so only packets reveal this one.
HIDDEN_DROP = (
    'table inet hidden { chain c { type filter hook forward priority 0; meta mark 0 oifname "inner" drop; }; }'
)


async def keep_asking(askers, server):
    """Send from each socket that is currently in the list. The server never answers."""
    while True:
        for asker in askers:
            asker.sendto(b"Is anybody there?", server.getsockname())
        await asyncio.sleep(ASK_EVERY_S)


def unanswered(health):
    return sum(status["traffic"]["unanswered_clients"] for status in answers(health.views).values())


def forwarding(health):
    return {status.get("probed", {}).get("forwarding") for status in answers(health.views).values()}


def test_two_unanswered_clients_are_an_outage_and_one_with_passing_probes_is_not(monkeypatch):
    if why := why_no_laboratory():
        pytest.skip(why)
    monkeypatch.setattr("raftstore.testing.processes.READY_WAIT_S", WAIT_S)
    setup = Setup(mode="floating")
    net = GatewayNetwork(gateways=3)
    for host in net.gateways:
        host.run("nft", "-f", "-", text=HIDDEN_DROP)

    async def main(stack):
        async with LabSite(setup, BUSY_TIMING, net) as site, asyncio.TaskGroup() as tasks:
            cluster = manage.Cluster(site.directory / "cluster.conf", timeout_s=WAIT_S)

            async def until_status(what, is_reached):
                async def reached():
                    health = await manage.check_health(cluster)
                    return health if is_reached(health) else None

                return await until(reached, what, within_s=WAIT_S, poll_s=0.5)

            crowd = Crowd(net, 2, ())
            await until(lambda: site.change_clients(crowd.entries), within_s=WAIT_S, forgiven=(RaftstoreError,))
            health = await until_status("the first day's fault shows", lambda h: "address filters" in str(h.remarks))
            assert forwarding(health) <= {"closed", "unknown"} and health.causes == ["gateway_warns"]

            await asyncio.to_thread(crowd.connect, setup.endpoint)
            await until_status("the drop is taken for intended", lambda h: forwarding(h) == {"closed"} and not h.causes)
            askers = [stack.enter_context(asker) for asker in crowd.sockets()]
            asking = tasks.create_task(keep_asking(askers, stack.enter_context(udp(net.inside, INSIDE[0]))))
            health = await until_status("the outage shows", lambda h: h.verdict.sentence.startswith("2 clients send"))
            assert health.verdict.condition is Condition.DEGRADED and health.causes[0] == "clients_unanswered"
            await until_status("the trials are reported", lambda h: "was tried at vpn-" in h.verdict.sentence)

            for host in net.gateways:
                host.run("nft", "delete table inet hidden")
            await until_status(
                "the silent server is an outage although the probes pass",
                lambda h: forwarding(h) == {"passes"} and h.causes == ["clients_unanswered"],
            )

            askers.pop()
            await until_status(
                "one client with a silent server is no alarm",
                lambda h: unanswered(h) == 1 and h.verdict.condition is Condition.OK,
            )
            asking.cancel()

    with contextlib.ExitStack() as stack:
        asyncio.run(main(stack))
