"""A real OpenVPN that admits clients without asking is closed, and one that asks in any way stays open."""

import asyncio
import os
import re
import signal

import pytest

from jepsen_like.tunnel.waiting import until
from raftstore.hook.watch import LIST_INTERVAL_S
from tests.examples.openvpn_denials import wait_for_warning, warnings_of
from tests.examples.openvpn_rig import SCRIPTS, UDP, OpenVpnGateways, is_served

pytestmark = pytest.mark.real_clock

OURS = "client-connect /etc/raftstore/client-connect\n"


async def wait_for_fitness(site, node_id, fitness):
    async def is_reached():
        return (await site.status(node_id))["fitness"] == fitness

    await until(is_reached, f"{node_id} is {fitness}")


def restart_with(site, node_id, script):
    proper, site.server = site.server, site.server.replace(OURS, f"client-connect {script}\n")
    site.restart_server(node_id, UDP)
    site.server = proper


async def test_an_instance_that_keeps_admitting_one_client_is_closed_until_it_restarts():
    async with OpenVpnGateways(UDP) as site:
        rightful = await site.log_in(at=1)
        restart_with(site, "vpn-2", "/bin/true")
        restart_with(site, "vpn-3", "/bin/true")  # It stays idle.
        second = site.new_device()
        site.start_client(second, at=[2])
        await until(lambda: is_served(second), "vpn-2 admits alice")
        await wait_for_fitness(site, "vpn-2", "unable")
        assert not await is_served(second) and await is_served(rightful)
        status = await site.show_status()
        assert status.returncode and "keeps admitting clients without asking" in " ".join(status.stdout.split())
        assert (await site.status("vpn-3"))["fitness"] == "healthy"

        site.kill("vpn-2")
        site.start_node("vpn-2")
        await until(lambda: site.log("vpn-2").count("gives up its lease") == 2, "the new process stays closed")
        assert not await is_served(second)

        second.processes[-1].kill()
        site.restart_server("vpn-2", UDP)
        await wait_for_fitness(site, "vpn-2", "healthy")
        await site.log_in("bob", at=2)
        assert await is_served(rightful)


async def test_a_reload_opens_an_instance_that_two_clients_have_closed():
    async with OpenVpnGateways(UDP, size=1) as site:
        restart_with(site, "vpn-1", "/bin/true")
        await asyncio.gather(site.log_in("alice"), site.log_in("bob"))
        await wait_for_fitness(site, "vpn-1", "unable")
        [settings] = (path for path in site.directory.glob("openvpn-*[0-9]") if "/bin/true" in path.read_text())
        settings.write_text(settings.read_text().replace("/bin/true", f"{SCRIPTS}/client-connect"))
        os.kill(site.openvpn("vpn-1").pid, signal.SIGHUP)
        await wait_for_fitness(site, "vpn-1", "healthy")
        await site.log_in("carol")


async def test_a_single_connection_that_has_not_asked_closes_nothing():
    async with OpenVpnGateways(UDP, size=1) as site:
        script = site.directory / "my-connect"
        script.write_text(f'#!/bin/sh\n[ "$common_name" = mallory ] || exec {SCRIPTS}/client-connect "$@"\n')
        script.chmod(0o755)
        restart_with(site, "vpn-1", script)
        stray = await site.log_in("mallory")
        await wait_for_warning(site, "vpn-1", "has admitted 'mallory' without asking")
        await until(lambda: not stray.processes[-1].is_running, "mallory is sent away")
        await site.log_in("bob")
        assert (await site.status("vpn-1"))["fitness"] == "healthy"


@pytest.mark.parametrize("name", ["John Doe", "mallory"])
async def test_a_script_that_goes_on_after_ours_admits_no_refused_client(name):
    """It ignores our exit status, and replaces the client's configuration. Such a client would close each gateway."""
    async with OpenVpnGateways(UDP, size=1) as site:
        script = site.directory / "my-connect"
        script.write_text(f'#!/bin/sh\n{SCRIPTS}/client-connect false "$@"\nsleep 0.5\n: >"$1"\n')
        script.chmod(0o755)
        restart_with(site, "vpn-1", script)
        log = site.start_client(site.new_device(), name)
        await until(lambda: re.search("AUTH_FAILED|Sequence Completed", log.read_text()), "the login has ended")
        assert "AUTH_FAILED" in log.read_text()


async def test_a_slow_script_that_calls_ours_is_never_blamed():
    """Its logins stay pending for more than a list. Two devices share a name, and keep displacing each other."""
    async with OpenVpnGateways(UDP, size=1, more="duplicate-cn") as site:
        script, own = site.directory / "my-connect", site.directory / "my-check"
        own.write_text(f"#!/bin/sh\ncase $common_name in slow-*) sleep {LIST_INTERVAL_S + 2} ;; esac\n")
        script.write_text(f'#!/bin/sh\n{SCRIPTS}/client-connect {own} "$@"\n')
        for path in (script, own):
            path.chmod(0o755)
        restart_with(site, "vpn-1", script)
        await until(lambda: list(site.directory.glob("vpn-1.openvpn@*.*")), "the hook knows an instance")
        for _ in range(2):
            site.start_client(site.new_device(), "twin")
        devices = await asyncio.gather(*(site.log_in(f"slow-{number}") for number in range(3)))
        await asyncio.sleep(2 * LIST_INTERVAL_S)
        assert all(await asyncio.gather(*map(is_served, devices)))
        assert "without asking" not in site.log("vpn-1") + await warnings_of(site, "vpn-1")
