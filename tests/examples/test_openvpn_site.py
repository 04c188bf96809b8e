"""The manual's additions for an existing site: a full tunnel, revocation, passwords, AppArmor and keepalived."""

import subprocess
from pathlib import Path

import pytest

from jepsen_like.cluster.namespaces import why_no_namespaces
from jepsen_like.tunnel.waiting import until
from raftstore.system.programs import which
from raftstore.testing.namespace import Namespace
from tests.examples.openvpn_pki import EXPIRED, VALID
from tests.examples.openvpn_rig import ONCE, is_served, printed
from tests.examples.openvpn_site import BEYOND, Site
from tests.examples.openvpn_traffic import Traffic

pytestmark = pytest.mark.real_clock


async def test_a_client_survives_a_drain_and_a_power_loss_on_one_password() -> None:
    async with Site() as site:
        device = site.start_user("alice", "123456")
        async with Traffic(site, {"alice": device}, BEYOND) as traffic:
            await traffic.wait_served("vpn-1")
            device.run("mount", "--bind", "/dev/null", "/etc/hosts")  # The name server is now behind the tunnel.
            await site.clients["vpn-1"].drain()
            await traffic.wait_served("vpn-2", "vpn-3")
            await site.clients["vpn-1"].undrain()
            owner = (await site.clients["vpn-1"].get("alice")).owner
            site.power_off(owner)
            await traffic.wait_served(*site.hosts.keys() - {owner})
        assert await is_served(device, BEYOND)
        assert site.password_checks() == 1


async def test_only_one_spelling_of_a_user_name_is_admitted() -> None:
    async with Site(size=1) as site:
        first = site.start_user("alice", "111111", ONCE, at=(1,))
        await until(lambda: is_served(first, BEYOND), "alice is served")
        second = site.start_user("Alice", "222222", f"{ONCE}auth-retry none", at=(1,))
        await until(lambda: not second.processes[-1].is_running, "Alice is refused")
        assert site.password_checks() == 2
        assert (await site.status("vpn-1"))["sessions_total"] == 1


async def test_expired_lists_on_all_gateways_are_reported_without_moving_a_client() -> None:
    async def doubts(count: int) -> bool:
        return sum(["vpn_problem" in await site.status(node_id) for node_id in site.hosts]) == count

    async with Site() as site:
        device = site.start_user("alice", "123456", ONCE)
        await until(lambda: is_served(device, BEYOND), "alice is served")
        before = await site.clients["vpn-1"].get("alice")
        for node_id in site.hosts:
            site.write_revocation_list(node_id, EXPIRED)
        await until(lambda: doubts(3), "all gateways report their lists")
        status = await site.show_status()
        assert status.returncode == 6
        assert "vpn-2.crl expired at" in " ".join(status.stdout.split())
        assert "doubtful" in status.stdout
        assert await is_served(device, BEYOND)
        after = await site.clients["vpn-1"].get("alice")
        assert (after.owner, after.epoch, after.binding) == (before.owner, before.epoch, before.binding)
        for node_id in site.hosts:
            site.write_revocation_list(node_id, VALID)
        await until(lambda: doubts(0), "the new lists are noticed")


@pytest.mark.skipif(which("apparmor_parser") is None, reason="apparmor must be installed")
@pytest.mark.parametrize("first_path", ["/run/openvpn.sock", "/etc/raftstore/run"])
def test_the_rules_for_apparmor_compile(first_path: str, tmp_path: Path) -> None:
    """No profile is loaded, so this does not show that they are enough."""
    rules = printed(f"{first_path}[^\n]*")
    (tmp_path / "profile").write_text(f"profile example {{\n{rules}}}\n")
    command = [str(which("apparmor_parser")), "--skip-kernel-load", "--skip-cache", tmp_path / "profile"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.skipif(which("keepalived") is None, reason="keepalived must be installed")
def test_keepalived_understands_every_line_of_its_configuration(tmp_path: Path) -> None:
    """A running keepalived skips unknown lines. tests/systemd shows that this configuration moves the address."""
    if why := why_no_namespaces():
        pytest.skip(why)
    # The check of keepalived 2.2.7 sends itself SIGTERM after it has changed its user. The daemon does not.
    (tmp_path / "keepalived.conf").write_text(printed("global_defs {").replace("user nobody", "user root"))
    host = Namespace()
    try:
        host.ip("link add eth0 type veth peer name eth1")  # The check wants the interface, and refuses loopback.
        command = [*host.enter, str(which("keepalived")), "--config-test", "--use-file", tmp_path / "keepalived.conf"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    finally:
        host.kill()
    assert (done.returncode, done.stderr) == (0, "")
