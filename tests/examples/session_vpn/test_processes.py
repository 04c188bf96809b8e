"""The example VPN with a process for each node, and its commands."""

import asyncio
import re

import pytest

from examples.session_vpn.demo import LocalVpn
from examples.session_vpn.keys import write_keys
from examples.session_vpn.protocol import Challenge, Refused
from raftstore import SessionState
from raftstore.testing.files import loopback_nodes, write_cluster
from raftstore.testing.waiting import until
from tests.examples.session_vpn.rig import WatchedClient, run

pytestmark = pytest.mark.real_clock

STEPS = (
    "alice logs in",
    "She gets a new address",
    r"vpn-\d is drained by SIGTERM",
    r"vpn-\d is frozen by SIGSTOP",
    r"vpn-\d is killed by SIGKILL",
)


def test_the_demo_keeps_one_session_through_a_new_address_a_drain_a_pause_and_a_kill():
    done = run("demo")
    assert (done.returncode, done.stderr) == (0, "")
    first, *steps, end = done.stdout.splitlines()
    assert "teaching example" in first
    for step, line in zip(STEPS, steps, strict=True):
        assert re.fullmatch(rf"{step}\. +vpn-\d serves her in epoch \d+, after [\d,]+ ms\.", line)
    assert end == "She has logged in once, and still has her session."


async def test_under_the_policy_terminate_a_key_is_worthless_after_a_kill():
    async with LocalVpn(partition_policy="terminate") as vpn:
        client = WatchedClient(vpn.alice, list(vpn.node_at))
        running = asyncio.create_task(client.run())
        owner = vpn.node_at[await client.wait_echo()]
        channel = client.channel
        vpn.kill(owner)
        assert await asyncio.wait_for(running, 60) in ("SESSION_TERMINATED", "SESSION_EXPIRED")

        vpn.start(owner)
        await vpn.wait_ready(owner)
        await client.open_socket()
        for address in vpn.node_at:

            def is_refused(address=address):
                if not client.is_asking and client.end != "SESSION_TERMINATED":
                    client.ask(address)
                return client.end == "SESSION_TERMINATED"

            client.end = ""
            client.heard.clear()
            client.transmit(channel.encrypt(b"with the old key"), address)
            await until(is_refused, f"the refusal of {address}")
            assert all(isinstance(message, Challenge | Refused) for message in client.heard)
        client.close()
        session = await vpn.clients[owner].get("alice")
        assert (session.state, session.reason) == (SessionState.TERMINATED, "OWNER_LOST")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("keys . bob", "File exists: 'nodes.keys'"),
        ("keys more Bob/x", "lower-case letters"),
        ("client nodes.keys 127.0.0.1:1", "nodes.keys is not a file NAME.user"),
        ("client alice.user vpn-1", "'vpn-1' is not an IPv4 address with a port"),
        ("node cluster.conf vpn-1 alice.user", "alice.user is not the file nodes.keys"),
        ("usage nodes.keys", "nodes.keys is not a file ledger.jsonl"),
        ("node cluster.conf vpn-9 nodes.keys", "vpn-9"),
        ("node cluster.conf vpn-1 nodes.keys", "vpn-1 needs a line such as public_address"),
        ("worker cluster.conf vpn-1 nodes.keys", "vpn-1 needs a line such as public_address"),
    ],
)
def test_a_wrong_argument_is_named_without_a_traceback(words, said, tmp_path):
    write_keys(tmp_path, ["alice"])
    write_cluster(tmp_path, loopback_nodes(["vpn-1"]))
    done = run(*words.split(), cwd=tmp_path)
    assert done.returncode == 1
    assert said in done.stderr and "Traceback" not in done.stderr
