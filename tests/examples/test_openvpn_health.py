"""A real OpenVPN stops, hangs, forwards nothing or has no address left. Clients go where they get traffic."""

import asyncio
import os
import socket
import subprocess

import pytest

from jepsen_like.tunnel.waiting import until
from raftstore import Unavailable
from tests.examples.openvpn_denials import DENYING, with_denials
from tests.examples.openvpn_office import Office
from tests.examples.openvpn_rig import ONCE, UDP

pytestmark = [pytest.mark.real_clock, pytest.mark.timeout(400)]

DROP = "table inet filter { chain forward { type filter hook forward priority 0; policy drop; }; }"


async def test_clients_and_logins_leave_the_gateways_that_do_not_forward():
    async with Office() as site:
        alice = site.connect("alice")
        await site.wait_traffic(alice)
        site.hosts["vpn-2"].run("nft", DROP)
        await site.wait_unready("vpn-2", "chain forward of nft")
        site.hosts["vpn-1"].set_sysctls({"ipv4/ip_forward": 0})
        await site.wait_unready("vpn-1", "net.ipv4.ip_forward")
        await site.wait_traffic(alice, site.connect("bob"))
        assert [await site.owner(name) for name in ("alice", "bob")] == ["vpn-3", "vpn-3"]
        with pytest.raises(Unavailable, match="fails a health check"):
            await site.clients["vpn-3"].drain()
        site.hosts["vpn-1"].set_sysctls({"ipv4/ip_forward": 1})
        await site.wait_ready("vpn-1")


async def test_a_client_leaves_a_hung_openvpn_for_a_running_one():
    async with Office() as site:
        alice = site.connect("alice")
        await site.wait_traffic(alice)
        hung = site.openvpn("vpn-1")
        hung.pause()
        site.openvpn("vpn-2").kill()
        await site.wait_unready("vpn-2", "no OpenVPN is running")
        await site.wait_unready("vpn-1", "its VPN hangs")
        await site.wait_traffic(alice)
        assert await site.owner("alice") == "vpn-3"
        hung.resume()
        site.start_server("vpn-2", UDP)
        await site.wait_ready("vpn-1", "vpn-2")
        await site.wait_traffic(alice, site.connect("bob", [1]), site.connect("carol", [2]))


async def test_an_empty_revocation_list_sends_logins_only_to_a_gateway_with_a_good_one():
    """First all gateways get the empty file, two seconds apart. Each stays ready, and so would keep a virtual IP."""

    async def are_all_doubtful():
        statuses = [await site.clients[node_id].status() for node_id in site.hosts]
        assert all(status["ready"] for status in statuses)
        return all(status["fitness"] == "doubtful" for status in statuses)

    async with with_denials(Office(more=DENYING)) as site:
        alice = site.connect("alice", [1], ONCE)
        await site.wait_traffic(alice)
        for node_id in site.hosts:
            (site.directory / f"{node_id}.crl").write_text("")
            await asyncio.sleep(2)
        await until(are_all_doubtful, "every gateway has noticed its list")
        assert "cannot admit any client" in " ".join((await site.show_status()).stdout.split())
        (site.directory / "vpn-3.crl").write_text(site.revocation_list())
        await site.wait_unready("vpn-1", "vpn-1.crl has no complete revocation list")
        await site.wait_traffic(alice)
        assert await site.owner("alice") == "vpn-1"


async def test_a_login_without_an_address_goes_to_the_next_gateway():
    """The pool has five addresses, and one client has a fixed address besides."""
    site = Office("255.255.255.248", more="client-config-dir {directory}\n")
    (site.directory / "fixed").write_text("ifconfig-push 10.8.1.99 255.255.255.0\n")
    async with site:
        await site.wait_traffic(*[site.connect(f"user-{number}", [1]) for number in range(5)])
        await site.wait_traffic(site.connect("late"))
        session = await site.clients["vpn-1"].get("late")
        assert (session.owner, session.epoch) == ("vpn-2", 1)
        site.connect("fixed", [1])
        await until(lambda: "IP for fixed/" in site.server_log("vpn-1"), "the fixed address is admitted")
        assert (await site.status("vpn-1"))["fitness"] == "healthy"


async def test_dashboards_and_a_restart_elsewhere_disturb_no_client():
    """vpn-2 is idle, so its OpenVPN rarely wakes up."""
    async with Office() as site:
        crowd = await site.settle_crowd()
        for name in ("a-2", "b-2"):
            crowd.pop(name).processes[-1].terminate()
            await site.wait_detached(name)
        with socket.socket(socket.AF_UNIX) as first, socket.socket(socket.AF_UNIX) as second:
            first.connect(f"{site.directory}/vpn-1.openvpn")
            second.connect(f"{site.directory}/vpn-2.openvpn")
            site.restart_server("vpn-3", UDP)
            await site.check_undisturbed(crowd, "vpn-1", "vpn-2")
            for node_id in ("vpn-1", "vpn-2"):
                assert "management socket" in (await site.status(node_id))["warnings"][0]
                assert "is unhealthy" not in site.log(node_id)
        await site.wait_traffic(site.connect("carol", [3]))


@pytest.mark.parametrize("pushes_a_route", [False, True])
async def test_a_vpn_that_forwards_nothing_on_purpose_keeps_its_clients(pushes_a_route):
    """Without a route, it does not matter that one machine happens to forward."""
    site = Office()
    if not pushes_a_route:
        site.push_no_route()
    for node_id, host in site.hosts.items():
        host.set_sysctls({"ipv4/ip_forward": int(node_id == "vpn-3" and not pushes_a_route)})
    async with site:
        await site.check_undisturbed(await site.settle_crowd(), *site.hosts)
        assert bool((await site.status("vpn-1")).get("warnings")) == pushes_a_route


@pytest.mark.parametrize(("keepalive", "status"), [("2 10", os.EX_UNAVAILABLE), ("10 120", os.EX_TEMPFAIL)])
async def test_openvpn_hangs_only_once_its_clients_have_given_up(keepalive, status):
    """A dashboard does not hide the hang. The hook's mark is set back by a minute, in place of waiting."""

    def check():
        command = [*site.hosts["vpn-1"].enter, site.scripts / "hook", "check"]
        return subprocess.run(command, env={**os.environ, "OPENVPN_SOCKET": path}, check=False).returncode

    async with Office(size=1, more=f"keepalive {keepalive}\n") as site:
        path = f"{site.directory}/vpn-1.openvpn"
        await site.freeze_between_calls("vpn-1")
        with socket.socket(socket.AF_UNIX) as dashboard:
            dashboard.connect(path)
            assert dashboard.recv(100).startswith(b">INFO")
            site.openvpn("vpn-1").pause()
            assert check() == os.EX_TEMPFAIL
            [mark] = site.directory.glob("vpn-1.openvpn@*+silent")
            wakeups, since_s = mark.read_text().split()
            mark.write_text(f"{wakeups} {int(since_s) - 60}\n")
            assert check() == status
