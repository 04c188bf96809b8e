"""Three gateways, each a `raftstore run` in a network namespace, with a program that fails on all of them."""

import asyncio
import contextlib
import os

import pytest

from jepsen_like.tunnel.user import User, why_no_laboratory
from raftstore import RaftstoreError
from raftstore.manage.wireguard.clients import change_table
from raftstore.system.programs import which
from raftstore.testing.network import PORT, SHARED, Site
from raftstore.testing.waiting import until
from raftstore.wireguard.clients import entry as clients
from tests.support.effort import BUSY_TIMING

pytestmark = pytest.mark.real_clock


async def until_all_say(site, node_ids, condition):
    for node_id in node_ids:

        async def says_so(node_id=node_id):
            return condition(await site.clients[node_id].status())

        await until(says_so, poll_s=0.1, forgiven=(RaftstoreError,))


async def test_a_client_keeps_working_while_wg_fails_everywhere_and_the_standbys_restart(tmp_path, monkeypatch):
    """The holder needs a standby's vote, and must keep answering ARP for the virtual IP."""
    if why := why_no_laboratory():
        pytest.skip(why)
    is_broken, wg = tmp_path / "broken", tmp_path / "wg"
    wg.write_text(f'#!/bin/sh\n[ -e {is_broken} ] && echo out of order >&2 && exit 1\nexec {which("wg")} "$@"\n')
    wg.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr("raftstore.testing.processes.READY_WAIT_S", 60.0)
    async with Site(BUSY_TIMING, mode="floating") as site:
        with contextlib.closing(User(site.net, site.net.near)) as user:
            await change_table(site.clients["vpn-1"], lambda _: {clients.CLIENTS + "alice": user.entry.pack()})
            await asyncio.to_thread(user.connect, f"{SHARED[0]}:{PORT}")
            holder = (await site.clients["vpn-1"].get("alice")).owner
            standbys = sorted(site.clients.keys() - {holder})

            is_broken.touch()
            await until_all_say(site, site.clients, lambda status: "out of order" in str(status["warnings"]))
            await until_all_say(site, site.clients, lambda status: status["ready"])
            for standby in standbys:
                site.kill(standby)
                site.start(standby)
                await until_all_say(site, [standby], lambda status: status["quorum"] and status["role"] != "new")
            await until_all_say(site, standbys, lambda status: "keeps voting" in (status["not_ready"] or ""))
            site.net.near.run("ip", "neighbour", "flush", "all")
            await asyncio.to_thread(user.talk)

            is_broken.unlink()
            await until_all_say(site, site.clients, lambda status: status["ready"] and not status["warnings"])
            await asyncio.to_thread(user.talk)
