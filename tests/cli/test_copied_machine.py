"""A machine is copied, or its backup is booted, and the copy's service starts while the original is running."""

import asyncio
import shutil
import sys

import pytest

from raftstore import Binding, Reason, Unavailable
from raftstore.testing.files import CONFIG_NAME, free_ports
from raftstore.testing.processes import LocalProcesses
from raftstore.testing.waiting import until
from tests.support.fake_cluster import cli

pytestmark = pytest.mark.real_clock

ELSEWHERE = "192.0.2.1:7400"  # No machine has this address, and nothing is sent to it.
PATIENT = {"election_timeout_min_ms": 1_500, "election_timeout_max_ms": 2_500, "lease_ttl_ms": 10_000}
TIMING = PATIENT | {"loop_stall_max_ms": 8_000, "op_timeout_ms": 20_000}


def start_copy(cluster, node_id, bind, *, has_data=True):
    """Start a copy of the node's files. It is known as "copy" to the cluster's helpers."""
    directory = cluster.directory / "elsewhere"
    cluster.freeze(node_id)
    ignored = shutil.ignore_patterns(
        "elsewhere", "run", "*.log", *(() if has_data else ("data",)), *others(cluster, node_id)
    )
    shutil.copytree(cluster.directory, directory, ignore=ignored)
    cluster.thaw(node_id)
    config = directory / CONFIG_NAME
    config.write_text(config.read_text().replace(f'id = "{node_id}"\n', f'id = "{node_id}"\nbind = "{bind}"\n'))
    boot_copy(cluster, node_id, config)
    return config


def boot_copy(cluster, node_id, config):
    cluster.start_process(
        "copy", [sys.executable, "-m", "raftstore", "run", "--config", str(config), "--node", node_id]
    )


def others(cluster, node_id):
    return [other for other in cluster.node_ids if other != node_id]


def status_of(config):
    return asyncio.to_thread(cli, "status", "--timeout", "30", "--config", str(config))


@pytest.mark.parametrize("has_data", [True, False], ids=["copied disk", "empty disk"])
async def test_a_copy_that_can_listen_exits_and_the_status_names_both_addresses(has_data):
    async with LocalProcesses(3, timing=TIMING) as cluster:
        leader = await cluster.leader()
        await cluster.clients[leader].create("alice", binding=Binding("t", "udp", "198.51.100.7:1"))
        config = start_copy(cluster, leader, f"127.0.0.1:{free_ports(1)[0]}", has_data=has_data)
        await until(lambda: len(cluster.running()) < 4)

        assert cluster.running() == cluster.node_ids and cluster.processes["copy"].wait(1) == 1
        assert "NODE_DUPLICATE" in cluster.log("copy") and "Traceback" not in cluster.log("copy")
        assert not any("a new process has connected" in cluster.log(one) for one in cluster.node_ids)
        assert (await cluster.clients[leader].get("alice")).owner == leader
        status = await status_of(cluster.directory / CONFIG_NAME)
        text = " ".join(status.output.split())
        assert status.exit_code == 6
        assert f"as {leader} from 127.0.0.1," in text and str(cluster.config.node(leader).peer) in text

        cluster.kill(*cluster.node_ids)
        boot_copy(cluster, leader, config)
        if has_data:
            await until(lambda: not cluster.is_running("copy"))
            assert cluster.processes["copy"].wait(1) == 1 and "DIRECTORY_COPIED" in cluster.log("copy")
        else:
            cluster.start(*others(cluster, leader))
            await until(lambda: "this node is connected" in cluster.log("copy") or not cluster.is_running("copy"))
            assert cluster.is_running("copy"), cluster.log("copy")


@pytest.mark.parametrize("size", [1, 3])
async def test_a_copy_without_its_address_neither_dials_nor_votes(size):
    async with LocalProcesses(size, timing=TIMING) as cluster:
        config = start_copy(cluster, "vpn-1", ELSEWHERE)
        endpoint = f"unix:{config.parent}/run/vpn-1.sock"
        await until(lambda: (config.parent / "run/vpn-1.sock").exists())
        async with type(cluster.clients["vpn-1"])(endpoint) as copy:
            first = await copy.status()

            async def has_outlasted_an_election():
                status = await copy.status()
                return status if status["wall_ms"] - first["wall_ms"] > 2 * PATIENT["election_timeout_max_ms"] else None

            last = await until(has_outlasted_an_election)
            with pytest.raises(Unavailable, match="set bind") as refusal:
                await copy.create("alice")

        assert refusal.value.reason is Reason.NO_QUORUM and last["term"] == first["term"]
        assert not any(peer["connected"] for peer in last["peers"])
        assert "behind NAT, set bind" in cluster.log("copy") and "behind NAT, set bind" in last["link_problems"][0]
        assert (await status_of(cluster.directory / CONFIG_NAME)).exit_code == 0
