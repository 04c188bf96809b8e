"""A check that outlasts the guide's `keepalive` delays only its own user, on real OpenVPN."""

import pytest

from jepsen_like.tunnel.waiting import until
from tests.examples.openvpn_rig import ONCE, UDP, OpenVpnGateways, is_served
from tests.examples.openvpn_site import BEYOND, Site

pytestmark = pytest.mark.real_clock


@pytest.mark.parametrize("script", ["my-check", "my-connect"])
async def test_a_slow_check_delays_only_its_own_user(script):
    async with Site(size=1) as site:
        alice = site.start_user("alice", "111111", ONCE, at=(1,))
        await until(lambda: is_served(alice, BEYOND), "alice is served")
        begun, approved = site.directory / "begun", site.directory / "approved"
        wait = f"if mkdir {begun}; then until [ -e {approved} ]; do sleep 0.1; done; fi"
        site.write_script(script, wait)

        slow = site.start_user("bob", "222222", ONCE, at=(1,))
        await until(begun.exists, "bob's check has begun")
        carol = site.start_user("carol", "333333", ONCE, at=(1,))
        await until(lambda: is_served(carol, BEYOND), "carol is served meanwhile")
        assert await is_served(alice, BEYOND)
        assert not await is_served(slow, BEYOND)

        approved.touch()
        await until(lambda: is_served(slow, BEYOND), "bob is served")


async def test_a_wrong_password_is_refused():
    async with Site(size=1) as site:
        site.write_script("my-check", "exit 1")
        device = site.start_user("alice", "wrong", f"{ONCE}auth-retry none", at=(1,))
        await until(lambda: not device.processes[-1].is_running, "alice is refused")
        assert "authentication deferred" in site.server_log("vpn-1")
        assert (await site.status("vpn-1"))["sessions_total"] == 0


async def test_status_reports_a_check_that_blocks_without_lowering_the_rank():
    async with OpenVpnGateways(UDP, size=1, more="auth-user-pass-verify /bin/true via-file") as site:

        async def warning():
            status = await site.show_status()
            return "argument of check-password" in " ".join(status.stdout.split()) and status

        status = await until(warning, "the status names the check")
        assert status.returncode == 6
        assert "doubtful" not in status.stdout


async def test_a_disabled_account_is_locked_out_despite_its_token():
    async with Site() as site:
        device = site.start_user("alice", "123456")
        await until(lambda: is_served(device, BEYOND), "alice is served")
        (site.directory / "keys/clients/alice").write_text("disable\n")
        await site.wait_detached()
        await until(lambda: any("'disable' directive" in site.server_log(one) for one in site.hosts), "she is refused")
        assert not await is_served(device, BEYOND)
