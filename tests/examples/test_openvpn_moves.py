"""The manual's client finds a gateway that serves it, whatever has happened to its own. `-s` shows how long it took."""

import asyncio

import pytest

from jepsen_like.tunnel.waiting import until
from raftstore.config.timings import DISTANT
from tests.examples.openvpn_rig import UDP, OpenVpnGateways, Unprivileged, either_user
from tests.examples.openvpn_traffic import Traffic

pytestmark = pytest.mark.real_clock


@either_user
async def test_a_client_follows_a_drain_a_stop_and_a_death(gateways):
    async with gateways(UDP, takeover="auto", timing=DISTANT.keys) as site:
        device = site.new_device()
        log = site.start_client(device)
        async with Traffic(site, {"alice": device}) as traffic:
            await traffic.wait_served("vpn-1")

            drain_s, _ = await asyncio.gather(traffic.wait_served("vpn-2", "vpn-3"), site.clients["vpn-1"].drain())
            await site.clients["vpn-1"].undrain()

            owner = (await site.clients["vpn-1"].get("alice")).owner
            resets = log.read_text().count("server-pushed-connection-reset] received")
            site.processes[owner].terminate()
            stop_s = await traffic.wait_served(*site.hosts.keys() - {owner})
            assert log.read_text().count("server-pushed-connection-reset] received") > resets
            await site.wait_ended(owner, within_s=60)
            site.start_node(owner)
            await site.wait_ready(owner)

            async with site.client(owner) as api:
                owner = (await api.get("alice")).owner
            site.kill(owner)
            death_s = await traffic.wait_served(*site.hosts.keys() - {owner})
        print(f"seconds without a tunnel: {drain_s} for a drain, {stop_s} for a stop, {death_s} for a death")


@either_user
async def test_a_drained_gateway_sends_a_new_client_on(gateways):
    async with gateways(UDP) as site:
        await site.clients["vpn-1"].drain()
        device = site.new_device()
        log = site.start_client(device)
        async with Traffic(site, {"alice": device}) as traffic:
            await traffic.wait_served("vpn-2")
        assert "server-pushed-connection-reset" in log.read_text()
        assert "alice is sent away" in site.server_log("vpn-1")
        await until(lambda: not any((site.directory / "vpn-1.tmp").iterdir()), "the login's files are removed")


async def test_a_client_leaves_a_gateway_whose_script_reaches_neither_node_nor_hook():
    async with Unprivileged(UDP) as site:
        site.hosts["vpn-1"].processes[-1].kill()
        site.start_server("vpn-1", UDP._replace(settings="setenv RAFTSTORE_SOCKET /etc/raftstore/missing.sock"))
        note = f"vpn-1.openvpn@*.{site.hosts['vpn-1'].processes[-1].pid}"
        await until(lambda: any(site.directory.glob(note)), "the hook has found the new instance")
        device = site.new_device()
        log = site.start_client(device)
        async with Traffic(site, {"alice": device}) as traffic:
            await traffic.wait_served("vpn-2")
        assert "missing.sock" in site.server_log("vpn-1")
        assert "no-push-reply" in log.read_text()
        assert "primary virtual IP" not in site.server_log("vpn-1")


async def test_a_move_does_not_erase_a_typed_password():
    async with OpenVpnGateways(UDP, more="auth-user-pass-verify /bin/true via-file") as site:
        device, keyboard = site.new_device(), site.directory / "keyboard"
        site.start_client(device, more=f"auth-user-pass\nmanagement {keyboard} unix\nmanagement-query-passwords")
        await until(keyboard.exists, "the client has started")
        prompts, typing = await asyncio.open_unix_connection(keyboard)
        try:
            await prompts.readuntil(b">PASSWORD:Need")
            typing.write(b"username Auth alice\npassword Auth secret\n")  # The user types only this once.
            async with Traffic(site, {"alice": device}) as traffic:
                await traffic.wait_served("vpn-1")
                await site.clients["vpn-1"].drain()
                await traffic.wait_served("vpn-2", "vpn-3")
        finally:
            typing.close()
