"""With correct scripts, the comparison disturbs nobody. RAFTSTORE_THOROUGH=1 makes it ten minutes."""

import asyncio
import time
from collections import Counter
from random import Random

import pytest

from jepsen_like.tunnel.waiting import until
from tests.examples.openvpn_rig import TCP, UDP, OpenVpnGateways, is_served
from tests.support.effort import IS_THOROUGH

pytestmark = [pytest.mark.real_clock, pytest.mark.timeout(900)]

DURATION_S = 600 if IS_THOROUGH else 45
USERS = 5
STAYS_S = (7, 9, 13, 25)  # A session cannot move again within five seconds. The longest stay spans two lists.


async def come_and_go(site, name, end_s, done):
    """A user with two devices logs in at any gateway and instance, usually without leaving the previous one."""
    rng = Random(name)
    device, other = site.new_device(), site.new_device()
    while time.monotonic() < end_s:
        at, instance = rng.randint(1, len(site.hosts)), rng.choice((UDP, TCP))
        await site.log_in(name, at, instance, device)
        done["logins"] += 1
        await asyncio.sleep(rng.choice(STAYS_S))
        await until(lambda: is_served(device, instance.address), f"{name} is still served")  # noqa: B023
        assert await site.clients[f"vpn-{at}"].owns(name)
        for previous in other.processes:
            previous.kill()
        if rng.random() < 0.3:
            device.processes[-1].terminate()
            reason = await site.wait_detached(name)  # On a busy machine, the list may be faster than the script.
            done[reason] += 1
        device, other = other, device


async def test_steady_logins_roams_and_disconnects_cause_no_wrong_correction():
    done = Counter()
    async with OpenVpnGateways(UDP, TCP) as site:
        resident = await site.log_in()
        end_s = time.monotonic() + DURATION_S
        async with asyncio.TaskGroup() as users:
            for number in range(USERS):
                users.create_task(come_and_go(site, f"user-{number}", end_s, done))
        assert await is_served(resident)
        for node_id in site.hosts:
            assert not (await site.status(node_id)).get("warnings")
            for words in ("without a session", "cannot correct", "VPN's connections", "keeps session"):
                assert words not in site.log(node_id)
        assert sum(site.log(node_id).count("hook's list") for node_id in site.hosts) == done["NO_CLIENT"]
    print(dict(done))
    assert done["logins"] > USERS
