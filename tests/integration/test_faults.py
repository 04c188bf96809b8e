"""Processes are frozen, partitioned, killed and stopped: a session never has two owners, and refusals come quickly."""

import asyncio
import json
import socket

import pytest

from raftstore.types import OpId, SessionState
from tests.integration.real_waiting import WAIT_S, binding, created, failed_over, outcome_of, until

pytestmark = pytest.mark.real_clock

OP_TIMEOUT_MS = 5_000  # A node that waited for a majority before refusing would take all of this time.


async def no_quorum(client):
    """Wait until the node knows that it has no majority."""

    async def noticed():
        return not (await client.status())["quorum"]

    await until(noticed, "the loss of the quorum is noticed")


def test_the_sessions_of_a_stopped_node_can_be_taken_immediately(cluster):
    """After SIGTERM the node leaves the cluster, so a failover does not have to wait for its lease."""
    path = cluster.directory / "notify.sock"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(path))
        manager.settimeout(WAIT_S)
        assert cluster.stop("vpn-1") == 0
        cluster.start("vpn-1", env={"NOTIFY_SOCKET": str(path)})
        assert manager.recv(100) == b"READY=1"

        async def main():
            async with cluster.connect() as nodes:
                s = await created(nodes["vpn-1"], "left-behind")
                assert await asyncio.to_thread(cluster.stop, "vpn-1") == 0
                taken, refusals = await failed_over(nodes["vpn-2"], s)
                assert (taken.owner, taken.epoch, refusals) == ("vpn-2", 2, 0)
                cluster.start("vpn-1")
                await cluster.wait_ready("vpn-1")
                assert not await nodes["vpn-1"].owns("left-behind")

        asyncio.run(main())
        assert manager.recv(100) == b"STOPPING=1"
    assert "Traceback" not in cluster.log("vpn-1")


async def test_a_minority_refuses_immediately_and_owns_nothing_after_its_lease(cluster):
    """Two of three nodes are frozen. The third answers NO_QUORUM, and the refused operations never take effect."""
    async with cluster.connect() as nodes:
        # The leader is the hardest case, because it had every reason to believe that it has a majority.
        alone = await cluster.leader()
        others = [n for n in cluster.node_ids if n != alone]
        s = await created(nodes[alone], "islander")
        assert await nodes[alone].owns("islander", s.epoch)
        cluster.freeze(*others)
        await no_quorum(nodes[alone])
        for _ in range(5):
            arguments = {"binding": binding("t2"), "timeout_ms": OP_TIMEOUT_MS}
            refused, took_ms = await outcome_of(nodes[alone].reattach("islander", expected_version=1, **arguments))
            assert refused == "NO_QUORUM" and took_ms < OP_TIMEOUT_MS

        async def fenced():
            return not await nodes[alone].owns("islander")

        await until(fenced, "the lease runs out")
        assert (await nodes[alone].status())["lease_remaining_ms"] == 0
        by_hand, drain, status = await asyncio.gather(
            cluster.cli("session", "detach", "islander", "--expected-version", "1", "--node", alone, "-o", "json"),
            cluster.cli("drain", "--node", alone, "-o", "json"),
            cluster.cli("status", "--node", alone, "-o", "json"),
        )
        for refused in (by_hand, drain):
            assert (refused.returncode, json.loads(refused.stdout)["reason"]) == (3, "NO_QUORUM"), refused
        assert status.returncode == 3 and json.loads(status.stdout)["nodes"][0]["quorum"] is False, status
        cluster.thaw(*others)
        await cluster.wait_ready(*cluster.node_ids)
        assert [await n.get("islander") for n in nodes.values()] == [s] * 3
        again = await nodes[alone].reattach("islander", expected_version=1, binding=binding("t3"))
        assert again.state_version == 2
        await cluster.audit_settled()
        events = cluster.audit_events(alone, "islander")
        assert [e["state_version"] for e in events] == [1, 2], events


async def test_the_outcome_of_an_unanswered_operation_can_be_queried_later(cluster):
    """The followers freeze after the proposal, so the answer is 504. It includes the id to query."""
    async with cluster.connect() as nodes:
        leader = await cluster.leader()
        others = [n for n in cluster.node_ids if n != leader]
        await created(nodes[leader], "limbo")
        body = {"expected_version": 1, "binding": binding("t2")._asdict(), "timeout_ms": 150}
        async with cluster.http(leader) as http:
            cluster.freeze(*others)
            async with http.post("/v1/sessions/limbo/reattach", json=body) as answer:
                said = await answer.json()
        assert (answer.status, said["outcome"]) == (504, "unknown"), said
        cluster.thaw(*others)
        await cluster.wait_ready(*cluster.node_ids)
        op_id = OpId.parse(said["op_id"])

        async def decided():
            fate = await nodes[leader].outcome(op_id)
            return fate if fate["outcome"] != "unknown" else None

        fate = await until(decided, "the fate of the op is decided")

        async def as_told():
            seen = await nodes[others[0]].get("limbo")
            if fate["outcome"] == "committed":  # No caller learned of this binding, so the node detaches it.
                return (seen.state_version, seen.state, seen.reason) == (3, SessionState.RECOVERING, "LATE_COMMIT")
            return (seen.state_version, fate["reason"]) == (1, "REQUEST_EXPIRED")

        await until(as_told, f"the session is as it was told: {fate}")


async def test_while_a_leader_is_cut_off_no_session_has_two_owners(cluster):
    """The majority takes over its session once its lease expires. Both are polled in turn, and never both claim it."""
    async with cluster.connect() as nodes:
        old = await cluster.leader()
        new, third = (n for n in cluster.node_ids if n != old)
        s = await created(nodes[old], "contested")
        seen = []  # Answers of the old owner, the new one and the old one again, in this order.
        watching = True

        async def watch():
            while watching:
                one, two = await nodes[old].owns("contested"), await nodes[new].owns("contested")
                seen.append((one, two, await nodes[old].owns("contested")))

        watcher = asyncio.create_task(watch())
        await nodes[old].isolate([new, third])
        taken, refusals = await failed_over(nodes[new], s)
        assert refusals > 0 and (taken.owner, taken.epoch) == (new, 2)
        await nodes[old].isolate([])
        await cluster.wait_ready(old)
        watching = False
        await watcher
        assert (True, True, True) not in seen and (True, False, True) in seen
        assert await nodes[new].owns("contested", 2) and not await nodes[old].owns("contested")
        await cluster.audit_settled()
        assert cluster.audit_history(old, "contested") == [(old, 1, 1), (new, 2, 2)]


async def test_an_owner_that_was_frozen_wakes_up_owning_nothing(cluster):
    """Another node took its session while it was frozen. Its first answers after SIGCONT must already reflect that."""
    async with cluster.connect() as nodes:
        s = await created(nodes["vpn-2"], "sleeper")
        assert await nodes["vpn-2"].owns("sleeper")
        cluster.freeze("vpn-2")
        taken, refusals = await failed_over(nodes["vpn-1"], s)
        assert refusals > 0 and (taken.owner, taken.epoch) == ("vpn-1", 2)
        body = {"expected_version": 1, "binding": binding("t9")._asdict()}
        asked = [cluster.ask_ahead("vpn-2", "GET", "/v1/sessions/sleeper/owns") for _ in range(20)]
        late = cluster.ask_ahead("vpn-2", "POST", "/v1/sessions/sleeper/reattach", body)
        # The requests are already queued in its sockets, so answering them is the first thing it does.
        cluster.thaw("vpn-2")
        for answer in asked:
            assert await asyncio.to_thread(answer) == (200, {"owns": False, "epoch": None, "valid_ms": 0})
        status, said = await asyncio.to_thread(late)
        assert status in (409, 503) and said["outcome"] in ("rejected", "unavailable"), said
        await cluster.wait_ready("vpn-2")
        assert await nodes["vpn-1"].owns("sleeper", 2) and not await nodes["vpn-2"].owns("sleeper")
        await cluster.audit_settled()
        assert cluster.audit_history("vpn-2", "sleeper") == [("vpn-2", 1, 1), ("vpn-1", 2, 2)]


async def test_a_node_restarted_while_cut_off_refuses_until_the_partition_heals(cluster):
    """It is alive but not ready, and answers NO_QUORUM. The others serve, and so does it once the partition heals."""
    async with cluster.connect() as nodes, cluster.http("vpn-3") as http:
        await created(nodes["vpn-3"], "cut-off")
        for other in ("vpn-1", "vpn-2"):
            await nodes[other].isolate(["vpn-3"])
        cluster.kill("vpn-3")
        cluster.start("vpn-3")

        async def refuses():
            name, _ = await outcome_of(nodes["vpn-3"].create("from-the-island", binding=binding()))
            return name == "NO_QUORUM"

        await until(refuses, "vpn-3 is up and refuses")
        async with http.get("/livez") as live, http.get("/readyz?verbose") as ready:
            assert (live.status, ready.status) == (200, 503), (await live.text(), await ready.text())
            assert "[-]quorum" in await ready.text()
        await created(nodes["vpn-1"], "mainland")
        for other in ("vpn-1", "vpn-2"):
            await nodes[other].isolate([])
        await cluster.wait_ready("vpn-3")
        assert (await nodes["vpn-3"].get("mainland")).owner == "vpn-1"
        await created(nodes["vpn-3"], "from-the-island")


async def test_after_the_leader_is_killed_the_others_commit_again(cluster):
    """Another node leads after kill -9 of the leader, and a new session is committed."""
    async with cluster.connect() as nodes:
        leader = await cluster.leader()
        left = [n for n in cluster.node_ids if n != leader]
        cluster.kill(leader)
        await created(nodes[left[0]], "next-reign")
        assert await cluster.leader(left) != leader
        cluster.start(leader)
        await cluster.wait_ready(leader)
        assert (await nodes[leader].get("next-reign")).state_version == 1


async def test_after_all_faults_the_audit_files_are_intact_and_equal(cluster):
    """After all the faults in this file, the audit files of the three nodes have no gap and equal chain heads."""
    reports = await cluster.audit_settled()
    assert all(r.first == 1 and not r.gaps for r in reports) and len({r.head for r in reports}) == 1
    async with cluster.connect() as nodes:
        status = [await n.status() for n in nodes.values()]
    assert all(s["stopped"] is None for s in status)
