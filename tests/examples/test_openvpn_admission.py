"""A real OpenVPN admits a client only behind the gate, and only if no gateway denies it."""

import asyncio
import math
import re

import pytest

from jepsen_like.tunnel.waiting import until
from raftstore.hook.denials import SharedDenials
from raftstore.system.programs import run
from tests.examples.openvpn_denials import (
    DENYING,
    assert_refused,
    wait_for_warning,
    wait_without_warnings,
    with_denials,
)
from tests.examples.openvpn_rig import TCP, UDP, OpenVpnGateways, either_user, is_served
from tests.examples.openvpn_traffic import Traffic, logins

pytestmark = pytest.mark.real_clock


def filters_of(site, device):
    return run("tc", "filter", "show", "dev", device, "ingress", within=site.hosts["vpn-1"].enter)


async def has_no_denials(site):
    entries = (await site.clients["vpn-3"].read_table()).entries
    return not any(map(SharedDenials(entries).has_any, site.hosts))


@pytest.mark.parametrize("device", ["tun1", "tun"])
async def test_an_instance_that_no_option_names_stops_with_its_node(device):
    site = OpenVpnGateways(UDP, TCP._replace(settings=f"{TCP.settings}\ndev {device}"))
    site.gated = (UDP,)
    async with site:
        first = await site.log_in(at=1, instance=TCP)
        site.kill("vpn-1")
        await until(lambda: site.clients["vpn-2"].failover_all("vpn-1"), "the lease of vpn-1 has expired")
        await site.log_in(at=2, instance=TCP)
        assert not await is_served(first, TCP.address)
        assert "-tcp-443" in filters_of(site, "outer")
        tunnel = re.findall(r"TUN/TAP device (\w+) opened", site.server_log("vpn-1"))[-1]
        assert "-tunnel" in filters_of(site, tunnel)


async def test_an_instance_that_cannot_be_gated_is_the_only_one_that_admits_nobody():
    site = OpenVpnGateways(UDP, TCP, size=1)
    site.gated = (UDP,)
    site.hosts["vpn-1"].run("openvpn", "--mktun", "--dev", "tun1")
    site.hosts["vpn-1"].run("tc", "qdisc", "add", "dev", "tun1", "ingress")
    async with site:
        await assert_refused(site, "alice", 1, TCP)
        await wait_for_warning(site, "vpn-1", "uses tun1, which the gate does not cover: tun1 needs a qdisc")
        await site.log_in("bob")
        site.hosts["vpn-1"].run("tc", "qdisc", "del", "dev", "tun1", "ingress")
        await wait_without_warnings(site)
        await site.log_in("alice", instance=TCP)


async def test_without_a_gate_no_login_waits_for_one():
    site = OpenVpnGateways(UDP, size=1)
    site.gated = ()
    async with site:
        await site.log_in()


@pytest.mark.parametrize(
    ("option", "is_last"), [("client-connect", False), ("client-connect", True), ("client-disconnect", False)]
)
async def test_a_gateway_with_a_second_script_line_admits_nobody(option, is_last):
    async with OpenVpnGateways(UDP) as site:
        bystander = await site.log_in("bob", 2)
        proper, line = site.server, f"{option} /bin/true\n"
        site.server = proper + line if is_last else line + proper
        site.restart_server("vpn-1", UDP)

        async def status_names_both():
            said = " ".join((await site.show_status()).stdout.split())
            return f"`{option} /bin/true`" in said and f"`{option} {site.scripts}/{option}`" in said

        async def has_resigned():
            return (await site.status("vpn-1"))["fitness"] == "unable"

        await until(has_resigned, "vpn-1 is unable")
        await until(status_names_both, "status names both lines")
        device = site.new_device()
        site.start_client(device, at=[1, 2])
        await until(lambda: is_served(device), "alice is served")
        assert (await site.clients["vpn-2"].get("alice")).owner == "vpn-2"
        assert "alice" not in site.server_log("vpn-1")

        site.server = proper
        site.restart_server("vpn-1", UDP)
        await wait_without_warnings(site)
        await site.log_in("carol", 1)
        assert await is_served(bystander)


@either_user
async def test_a_revocation_at_one_gateway_holds_everywhere_until_it_is_lifted(gateways):
    async with with_denials(gateways(UDP, more=DENYING)) as site:
        stolen, bystander = await site.log_in("alice", 2), await site.log_in("bob", 2)
        (site.directory / "vpn-1.crl").write_text(site.revocation_list("alice"))
        assert await site.wait_detached() == "DENIED"
        assert not await is_served(stolen)
        await assert_refused(site, "alice", 3)
        assert f"vpn-1 denies it in {site.directory}/vpn-1.crl" in site.server_log("vpn-3")

        (site.directory / "vpn-2.crl").write_text(site.revocation_list("alice"))
        await wait_for_warning(site, "vpn-3", "lack 1 denial that vpn-1 has in")
        assert (await site.show_status()).returncode == 6
        (site.directory / "vpn-2.crl").write_text(site.revocation_list())
        (site.directory / "vpn-1.crl").write_text(site.revocation_list())
        await until(lambda: has_no_denials(site), "the revocation is lifted")
        await site.log_in("alice", 3)
        assert await is_served(bystander)


async def test_a_new_certificate_with_the_name_of_a_revoked_one_is_admitted():
    site = with_denials(OpenVpnGateways(UDP, more=DENYING))
    (site.directory / "vpn-1.crl").write_text(site.revocation_list("alice"))
    site.certify("alice").with_suffix(".crt").unlink()
    async with site:
        await wait_for_warning(site, "vpn-2", "lack 1 denial")
        await site.log_in("alice", 2)


@pytest.mark.parametrize("program", ["curl", "raftstore"])
async def test_a_file_in_a_revocation_directory_holds_everywhere(program):
    site = OpenVpnGateways(UDP, more="crl-verify {directory}/{node_id}.clients dir")
    if program == "raftstore":
        site.server = re.sub("setenv RAFTSTORE_SOCKET .*", "", site.server)
    async with with_denials(site):
        (site.directory / "vpn-1.clients" / str(site.certificate("alice").serial_number)).touch()
        await wait_for_warning(site, "vpn-2", "lack 1 denial")
        await assert_refused(site, "alice", 2)
        assert "is refused by a gateway" in site.server_log("vpn-2")
        await site.log_in("bob", 2)


async def test_a_disabled_client_stays_out_after_the_denying_gateway_is_lost():
    async with with_denials(OpenVpnGateways(UDP, more=DENYING)) as site:
        (site.directory / "vpn-1.clients/a_b").write_text("disable\n")
        (site.directory / "vpn-2.clients/bob").write_text('push "route 192.0.2.0 255.255.255.0"\n')
        await wait_for_warning(site, "vpn-3", "lack 1 denial")
        site.kill("vpn-1")
        await until(lambda: site.clients["vpn-2"].failover_all("vpn-1"), "the lease of vpn-1 has expired")
        await asyncio.gather(assert_refused(site, "a/b", 2), site.log_in("bob", 3))
        assert "vpn-1 denies it" in site.server_log("vpn-2")


async def test_a_denial_reaches_an_instance_that_its_gateway_no_longer_runs():
    async with with_denials(OpenVpnGateways(UDP, TCP, more=DENYING)) as site:

        async def is_tcp_known():
            return b"openvpn.tcp" in (await site.clients["vpn-2"].read_table()).entries.get("denials/vpn-1", b"")

        await until(is_tcp_known, "vpn-1 has published its instances")
        site.openvpn("vpn-1", TCP).kill()
        await site.log_in("alice", 2, TCP)
        (site.directory / "vpn-1.clients/alice").write_text("disable\n")
        assert await site.wait_detached() == "DENIED"
        (site.directory / "vpn-1.clients/alice").unlink()
        await until(lambda: has_no_denials(site), "the denial is lifted")
        await site.log_in("alice", 3, TCP)


async def test_a_crowd_is_not_disturbed_by_a_list_that_is_copied_slowly():
    """One copy is cut off and one is empty, until their gateways warn. One OpenVPN restarts meanwhile."""
    async with with_denials(OpenVpnGateways(UDP, more=DENYING)) as site:
        crowd = {f"user-{number}": await site.log_in(f"user-{number}", 2 + number % 2) for number in range(8)}
        (site.directory / "vpn-2.clients/DEFAULT").write_text("disable\n")
        (site.directory / "vpn-1.crl").write_text(site.revocation_list("alice"))
        await wait_for_warning(site, "vpn-3", "lack 1 denial")
        newer = site.revocation_list("alice", "bob")
        async with Traffic(site, crowd) as traffic:
            (site.directory / "vpn-1.crl").write_text(newer[:100])
            (site.directory / "vpn-2.crl").write_text("")
            site.restart_server("vpn-1", UDP)
            for node_id in ("vpn-1", "vpn-2"):
                await wait_for_warning(site, node_id, f"cannot read {site.directory}/{node_id}.crl")
            await asyncio.gather(assert_refused(site, "alice", 3), site.log_in("carol", 3))
            for node_id in site.hosts:
                (site.directory / f"{node_id}.crl").write_text(newer)
            await wait_without_warnings(site)
            await traffic.wait_served("vpn-2", "vpn-3")
        assert [login.ended_s for login in logins(site) if login.name in crowd] == [math.inf] * len(crowd)
