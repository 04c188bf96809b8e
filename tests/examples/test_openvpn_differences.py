"""A real OpenVPN and its node come to disagree, and the node or the scripts correct that."""

import asyncio
import re
import shutil

import pytest

from jepsen_like.tunnel.waiting import until
from raftstore import Binding
from tests.examples.openvpn_rig import ONCE, SCRIPTS, TCP, UDP, OpenVpnGateways, either_user, is_served

pytestmark = pytest.mark.real_clock


async def wait_sent_away(*devices):
    await until(lambda: not any(device.processes[-1].is_running for device in devices), "the clients are sent away")


def write_script(path, text):
    path.write_text(text)
    path.chmod(0o755)


async def test_clients_of_a_foreign_connect_script_are_released_and_reported():
    """Its hook does not declare `unasked`, so nothing closes. Alice has also logged in properly, over TCP."""
    ours = "client-connect /etc/raftstore/client-connect\n"
    tcp = TCP._replace(settings=ours + TCP.settings)
    site = OpenVpnGateways(UDP._replace(settings="client-connect /bin/true"), tcp)
    site.server = site.server.replace(ours, "")
    site.scripts = shutil.copytree(SCRIPTS, site.directory / "scripts")
    write_script(site.scripts / "hook", (SCRIPTS / "hook").read_text().replace(" routes unasked", " routes"))
    async with site:
        proper = await site.log_in("alice", 1, TCP)
        strays = [await site.log_in("alice", 2)]
        strays += [await site.log_in(name, 1) for name in ("alice smith", "alice:", '[b]"Zoë\\')]
        await wait_sent_away(*strays)
        await until(lambda: site.log("vpn-1").count("without a session") >= 3, "each release has ended")
        status = await site.show_status()
        said = " ".join(status.stdout.split())
        assert status.returncode == 6
        assert "'alice smith' without a session, so that client was released" in said
        assert """'[b]"Zoë\\\\' without a session, so that client was released""" in said
        assert "only the last `client-connect` line" in said
        assert await is_served(proper, TCP.address)


async def test_after_a_crash_of_openvpn_its_sessions_are_detached_and_its_gateway_is_in_doubt():
    async with OpenVpnGateways(UDP, size=1) as site:
        device = await site.log_in()
        site.hosts["vpn-1"].processes[-1].kill()
        device.processes[-1].kill()
        assert await site.wait_detached() == "NO_CLIENT"
        assert "doubtful: no OpenVPN is running" in (await site.show_status()).stdout
        site.start_server("vpn-1", UDP)
        device = site.new_device()
        site.start_client(device)  # It tries again if it logs in just as the hook finds the new instance.
        await until(lambda: is_served(device), "the new instance serves alice")
        assert "doubtful" not in (await site.show_status()).stdout


@pytest.mark.parametrize("by", ["the node", "a script"])
async def test_a_login_outlasts_the_release_of_its_session_without_a_client(by):
    """A release has only three seconds. So its input is kept, and the hook gets it again while a login is pending."""
    site = OpenVpnGateways(UDP, size=1)
    site.scripts = shutil.copytree(SCRIPTS, site.directory / "scripts")
    given, begun, approved = (site.directory / name for name in ("given", "begun", "approved"))
    keep_input = f'\n[ "$1" != release ] || {{ cat >{given}.new; mv {given}.new {given}; exec <{given}; }}\nbase='
    write_script(site.scripts / "hook", (SCRIPTS / "hook").read_text().replace("\nbase=", keep_input, 1))
    write_script(site.scripts / "mine", f"#!/bin/sh\ntouch {begun}; until [ -e {approved} ]; do sleep 0.1; done")
    site.server = re.sub("(?m)^client-connect (.*)", rf'client-connect "\1 {site.scripts}/mine"', site.server)
    async with site:
        api, host = site.clients["vpn-1"], site.hosts["vpn-1"]
        session = await api.attach("alice", binding=Binding("1", "udp", "192.0.2.7:4000"), create=True)
        if by == "a script":
            await api.detach("alice", expected_version=session.state_version)
        await until(given.exists, "alice is released")
        await site.wait_detached()
        device = site.new_device()
        site.start_client(device, at=[1], more=ONCE)
        await until(begun.exists, "her login is pending")
        release = f"OPENVPN_SOCKET={site.directory}/vpn-1.openvpn {SCRIPTS}/hook release <{given}"
        await asyncio.to_thread(host.run, "sh", "-c", release)
        assert "CMD 'kill" not in site.server_log("vpn-1")
        approved.touch()
        await until(lambda: is_served(device), "alice is served")


@either_user
@pytest.mark.parametrize(
    ("instance", "more"), [(TCP, ""), (UDP, "duplicate-cn"), (UDP, "")], ids=["tcp", "twin", "same"]
)
async def test_a_second_login_at_one_gateway_leaves_the_newer_tunnel(gateways, instance, more):
    async with gateways(UDP, TCP, size=1, more=more) as site:
        older = await site.log_in()
        newer = await site.log_in(instance=instance)
        session = await site.clients["vpn-1"].get("alice")

        async def is_older_cut_off():
            return not await is_served(older)

        await until(is_older_cut_off, "the older tunnel has ended")
        # This client's disconnect script runs after that of the older tunnel.
        bob = await site.log_in("bob")
        bob.processes[-1].terminate()
        await site.wait_detached("bob")
        assert await is_served(newer, instance.address)
        assert await site.clients["vpn-1"].get("alice") == session
        assert not (await site.status("vpn-1")).get("warnings")


async def test_every_name_that_is_admitted_can_be_released():
    async with OpenVpnGateways(UDP, size=1) as site:
        api = site.clients["vpn-1"]
        bystander = await site.log_in("12")
        for name in ("#12", ";12", "'s-office", "012", "-n", "..", "a/b?c", "%41", "[1-2]{a,b}"):
            device = await site.log_in(name)
            await api.terminate(name, expected_version=(await api.get(name)).state_version)
            await wait_sent_away(device)
        assert await is_served(bystander)


async def test_a_release_after_a_partition_names_the_connection_at_its_own_gateway():
    site = OpenVpnGateways(UDP)
    site.scripts = shutil.copytree(SCRIPTS, site.directory / "scripts")
    write_script(site.scripts / "hook", f'#!/bin/sh\ntee -a "$OPENVPN_SOCKET-$1" | {SCRIPTS}/hook "$1"')
    async with site:
        api = site.clients["vpn-1"]
        await site.log_in(at=1)
        served = (await api.get("alice")).binding
        await api.isolate(["vpn-2", "vpn-3"])
        await until(lambda: site.clients["vpn-2"].failover_all("vpn-1"), "the lease of vpn-1 has expired")
        await site.log_in(at=2)
        await api.isolate([])
        given = site.directory / "vpn-1.openvpn-release"
        text = await until(lambda: given.exists() and given.read_text(), "vpn-1 releases alice")
        assert set(re.findall(r'"remote":"(.*?)"', text)) == {served.remote}
