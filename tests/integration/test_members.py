"""Operators change the members and the settings of a cluster of real processes while callers use it.

Whatever they do, every response to a caller must be correct, and no session may have two owners.
"""

import asyncio
import json
import shutil
import signal
import subprocess
import sys

import pytest

from raftstore.testing.child import python_environment
from raftstore.testing.files import free_ports
from tests.integration.judged_load import judge_load_during
from tests.integration.real_cluster import RealCluster
from tests.integration.real_waiting import WAIT_S, created, until

pytestmark = pytest.mark.real_clock


@pytest.fixture
def own():
    """Three nodes for one test, which may change the membership."""
    with RealCluster() as real:
        yield real


async def typed(cluster, *arguments):
    """Run a command that must succeed, and return what it has printed."""
    done = await cluster.cli(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


async def has_votes(cluster, *node_ids):
    """Wait until exactly these nodes vote. `member list` must show the same."""
    async with cluster.client(node_ids[0]) as client:

        async def voting():
            found = await client.cluster_map()
            return found is not None and found.seats.keys() == set(node_ids)

        await until(voting, f"{node_ids} have the votes")
    shown = json.loads(await typed(cluster, "member", "list", "-o", "json"))
    assert {m["node_id"] for m in shown["members"] if int(m["store_id"], 16)} == set(node_ids)


def under_load(cluster, work, added=()):
    """Do the work while callers use all nodes, including those that it adds, and check their responses afterwards."""

    async def main():
        async with cluster.connect() as nodes:
            try:
                await judge_load_during(work(nodes), cluster, [*cluster.node_ids, *added])
            finally:
                for client in nodes.values():  # The work may have added some.
                    await client.close()

    asyncio.run(main())


def test_a_cluster_grows_from_three_nodes_to_five(own):
    """The new nodes have votes that count: the cluster keeps serving without two of the old ones."""

    async def grow(nodes):
        for node_id in ("vpn-4", "vpn-5"):
            address = own.add_table(node_id)
            await typed(own, "member", "add", node_id, address)
            own.start(node_id)
            own.node_ids.append(node_id)
            nodes[node_id] = own.client(node_id)
        await has_votes(own, *own.node_ids)
        own.kill("vpn-2", "vpn-3")
        await created(nodes["vpn-5"], "without-two")
        own.start("vpn-2", "vpn-3")

    under_load(own, grow, added=["vpn-4", "vpn-5"])


def test_a_dead_node_is_replaced_by_a_new_one(own):
    """Afterwards the cluster survives the loss of another node, because the new one votes."""

    async def replace(nodes):
        own.kill("vpn-3")
        address = own.add_table("vpn-4")
        refused = await own.cli("member", "replace", "vpn-3", "vpn-4", address)
        assert refused.returncode == 1 and "pass --lost if it is permanently gone" in refused.stderr
        own.start("vpn-4")
        assert "vpn-4 has taken the place of vpn-3" in await typed(
            own, "member", "replace", "vpn-3", "vpn-4", address, "--lost"
        )
        own.node_ids[2] = "vpn-4"
        nodes["vpn-4"] = own.client("vpn-4")
        own.kill("vpn-2")
        await created(nodes["vpn-4"], "without-vpn-2")
        own.start("vpn-2")

    under_load(own, replace, added=["vpn-4"])


def test_a_disk_is_replaced_without_a_command(own):
    """The node with the empty disk copies everything, and then its vote counts again."""

    async def replace(nodes):
        own.kill("vpn-3")
        own.wipe("vpn-3")
        own.start("vpn-3")
        await own.wait_ready("vpn-3")

        async def votes():
            return (await nodes["vpn-3"].status())["role"] != "learner"

        await until(votes, "vpn-3 votes again")
        own.kill("vpn-2")
        await created(nodes["vpn-3"], "without-vpn-2")
        own.start("vpn-2")

    under_load(own, replace)


def test_a_node_moves_to_another_address(own):
    """The other nodes' files still list the old address. The node's vote counts as before."""

    async def move(nodes):
        former = own.config_path.read_text()
        await typed(own, "member", "update", "vpn-3", "--address", f"127.0.0.1:{free_ports(1)[0]}")
        own.kill("vpn-3")
        moved = own.directory / "moved.conf"
        moved.write_text(own.config_path.read_text())
        own.config_path.write_text(former)
        own.start("vpn-3", config=moved)
        await own.wait_ready("vpn-3")
        own.kill("vpn-2")
        await created(nodes["vpn-3"], "without-vpn-2")
        own.start("vpn-2")

    under_load(own, move)


def test_the_timing_changes_while_the_cluster_serves(own):
    """The timing is shortened and then lengthened, and the leader dies in between."""

    async def change(nodes):
        for election_ms, lease_ms in ((300, 1_200), (700, 3_000)):
            pairs = {
                "timing.election_timeout_min_ms": election_ms,
                "timing.election_timeout_max_ms": 2 * election_ms,
                "timing.lease_ttl_ms": lease_ms,
            }
            await typed(own, "config", "set", *(str(part) for pair in pairs.items() for part in pair))
            leader = await own.leader()
            own.kill(leader)
            await own.leader([n for n in own.node_ids if n != leader])
            own.start(leader)
            await own.wait_ready(*own.node_ids)  # A command asks the first node that answers, even if it is not ready.
            shown = json.loads(await typed(own, "config", "show", "-o", "json"))
            assert shown["settings"].items() >= pairs.items()

    under_load(own, change)


async def test_a_removed_leader_exits_and_cannot_rejoin_on_its_own(own):
    """Its sessions and the leadership have moved. If it is added again, it may reuse its directory."""
    async with own.connect() as nodes:
        gone = await own.leader()
        stays = next(n for n in own.node_ids if n != gone)
        await created(nodes[gone], "moved")
        before = own.config_path.read_text()
        await typed(own, "member", "remove", gone)
        assert await asyncio.to_thread(own.wait_exit, gone) == 1
        assert f'"{gone}"' not in own.config_path.read_text()
        own.config_path.write_text(before)  # That node's machine has its own file, which still lists it.
        assert f"NODE_REMOVED: {gone} was removed from the cluster" in own.log(gone)
        assert (await nodes[stays].get("moved")).owner != gone
        said = await asyncio.to_thread(own.refused_start, gone)
        assert "NODE_REMOVED" in said and "raftstore member add" in said
        await typed(own, "member", "add", gone, str(own.config.node(gone).peer))
        own.start(gone)
        await own.wait_ready(gone)
        await has_votes(own, *own.node_ids)


def test_an_interrupted_command_continues_when_it_is_rerun(own):
    """vpn-4 is not started, so the first attempt waits until it is interrupted with Ctrl-C."""
    address = own.add_table("vpn-4")
    arguments = ["member", "replace", "vpn-3", "vpn-4", address, "--config", str(own.config_path)]
    command = [sys.executable, "-m", "raftstore", *arguments]
    options = {"stderr": subprocess.PIPE, "text": True, "env": python_environment()}
    # A shell that runs the tests in the background makes them and their children ignore Ctrl-C.
    with subprocess.Popen(command, preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL), **options) as first:
        for line in first.stderr:
            if "vpn-4 has not started, or not caught up yet" in line:
                break
        first.send_signal(signal.SIGINT)
        assert "Traceback" not in first.stderr.read()
        assert first.wait(WAIT_S) == 1
    own.start("vpn-4")

    async def again():
        assert "vpn-4 has taken the place of vpn-3" in await typed(own, *arguments[:5])
        await has_votes(own, "vpn-1", "vpn-2", "vpn-4")

    asyncio.run(again())


def test_a_node_with_another_nodes_certificate_does_not_start():
    """Copying the wrong files is easy. The error names the file and whose certificate it is."""
    with RealCluster(started=False) as files:
        for end in ("pem", "key"):
            shutil.copy(files.directory / f"vpn-2.{end}", files.directory / f"vpn-3.{end}")
        said = files.refused_start("vpn-3")
        assert "vpn-3.pem: this certificate names raftstore://itest/vpn-2" in said
