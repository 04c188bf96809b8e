"""Real nodes recover after two of three have lost their disks, and after a backup was restored."""

import asyncio
import json
import shutil
import stat
import subprocess

import pytest

from jepsen_like.cluster.programs import of_next_release
from jepsen_like.sim.releases import NEW
from raftstore.manage.backup.recovery import CONFIRMATION
from raftstore.manage.backup.saving import load_backup
from raftstore.testing.processes import LocalProcesses
from tests.integration.real_waiting import WAIT_S, binding, created, until
from tests.support import prepared

pytestmark = pytest.mark.real_clock

SESSIONS = 12
ABOVE = 10**15  # Versions in the original cluster are small, and those in a restored one start above this.


@pytest.fixture
def cluster() -> LocalProcesses:
    return LocalProcesses(3, timing={"lease_ttl_ms": 1_500})


async def run(cluster: LocalProcesses, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run `raftstore ARGUMENTS` with the configuration of the cluster."""
    return await asyncio.to_thread(prepared.run, [*arguments, "--config", cluster.config.source], WAIT_S)


async def fill(cluster: LocalProcesses) -> dict[str, str]:
    """Create sessions at all nodes. Returns the owner of each."""
    nodes = cluster.node_ids
    made = [await created(cluster.clients[nodes[i % 3]], f"kept-{i:02}") for i in range(SESSIONS)]
    return {session.session_id: session.owner for session in made}


def lose(cluster: LocalProcesses, *node_ids: str) -> None:
    cluster.kill(*node_ids)
    for node_id in node_ids:
        shutil.rmtree(cluster.config.node(node_id).data_dir, ignore_errors=True)


async def check_kept(cluster: LocalProcesses, owners: dict[str, str]) -> None:
    """Check that every node has each session at its old owner, with higher numbers, and that clients can return."""
    for node_id, client in cluster.clients.items():
        found = await client.list_sessions()
        assert {session.session_id: session.owner for session in found} == owners, node_id
        assert all(min(session.epoch, session.state_version) > ABOVE for session in found)
    for session in found:
        client = cluster.clients[session.owner]
        back = await client.reattach(
            session.session_id, expected_version=session.state_version, binding=binding("back")
        )
        assert back.epoch == session.epoch and await client.owns(session.session_id)


async def all_vote(cluster: LocalProcesses) -> None:
    """Wait until all three nodes have a vote."""

    async def all_seated() -> bool:
        now = await cluster.clients["vpn-1"].cluster_map()
        return now is not None and len(now.seats) == 3

    await until(all_seated, "all nodes have a vote")


async def test_one_survivor_continues_and_the_others_rejoin(cluster):
    """The sessions of the lost nodes are present too. When all have votes again, the survivor may fail in turn."""
    async with cluster:
        owners = await fill(cluster)
        lose(cluster, "vpn-2", "vpn-3")
        cluster.kill("vpn-1")
        done = await run(cluster, "recover", "--keep-sessions", "--node", "vpn-1", "--confirm", CONFIRMATION)
        assert done.returncode == 0, done.stderr
        assert len(list(cluster.config.node("vpn-1").data_dir.parent.glob("vpn-1.before-*"))) == 1
        cluster.start("vpn-1")
        await cluster.wait_ready("vpn-1")  # It serves alone.
        cluster.start("vpn-2", "vpn-3")
        await cluster.wait_ready("vpn-2", "vpn-3")
        await all_vote(cluster)
        await check_kept(cluster, owners)
        events = [event["event"] async for event in cluster.clients["vpn-1"].events(follow=False)]
        assert events.count("Restored") == 1
        cluster.kill("vpn-1")
        trail = json.loads((await run(cluster, "audit", "verify", "--node", "vpn-1", "-o", "json")).stdout)
        assert (trail["trails"][0]["first"], trail["trails"][0]["gaps"]) == (1, [])  # The old events are present too.
        await created(cluster.clients[await cluster.leader(["vpn-2", "vpn-3"])], "new")


def test_old_nodes_that_come_back_stop_and_stay_stopped(cluster):
    """They were only powered off, and form a majority of the old cluster. Deleting their markers revives it."""
    former = ("vpn-2", "vpn-3")
    directories = {node_id: cluster.config.node(node_id).data_dir for node_id in cluster.node_ids}

    async def story() -> None:
        async with cluster:
            owners = await fill(cluster)
            cluster.kill(*cluster.node_ids)
            assert (
                await run(cluster, "recover", "--keep-sessions", "--node", "vpn-1", "--confirm", CONFIRMATION)
            ).returncode == 0
            cluster.start("vpn-1")
            await cluster.wait_ready("vpn-1")
            for ended in await asyncio.gather(*(run(cluster, "run", "--node", node_id) for node_id in former)):
                assert ended.returncode == 1 and "CLUSTER_REPLACED: vpn-1 belongs to" in ended.stderr, ended.stderr
            await created(cluster.clients["vpn-1"], "only-in-the-successor")

            cluster.kill("vpn-1")
            refused = await run(cluster, "run", "--node", "vpn-2")
            assert refused.returncode == 1 and "CLUSTER_REPLACED" in refused.stderr, refused.stderr
            assert f"move {directories['vpn-2']} away" in refused.stderr
            assert f"delete {directories['vpn-2']}/replaced and start" in refused.stderr

            for node_id in former:
                (directories[node_id] / "replaced").unlink()
            cluster.start(*former)
            await cluster.wait_ready(*former)
            assert {session.session_id for session in await cluster.clients["vpn-2"].list_sessions()} == set(owners)

    asyncio.run(story())


async def test_a_restored_node_stops_the_old_cluster_only_after_it_has_led(cluster):
    """An operator tests a backup on vpn-1 and starts that directory alongside the cluster. Later it is for real."""
    directory = cluster.config.node("vpn-3").data_dir
    async with cluster:
        file = str(cluster.directory / "backup.snap")
        assert (await run(cluster, "snapshot", "save", file)).returncode == 0
        lose(cluster, "vpn-1")
        cluster.kill("vpn-2", "vpn-3")
        assert (await run(cluster, "snapshot", "restore", "--keep-sessions", file, "--node", "vpn-1")).returncode == 0
        cluster.start(*cluster.node_ids)

        async def both_are_refused() -> bool:
            found = [await cluster.status(node_id) for node_id in ("vpn-2", "vpn-3")]
            return all(status and status["counters"]["link:REFUSED_BY_PEER"] >= 2 for status in found)

        await until(both_are_refused, "the former nodes have met the restored one")
        await cluster.wait_ready("vpn-2", "vpn-3")

        lose(cluster, "vpn-2")
        cluster.kill("vpn-3")
        aside = directory.rename(directory.with_name("aside"))
        cluster.start("vpn-2", "vpn-3")
        await cluster.wait_ready(*cluster.node_ids)
        await all_vote(cluster)
        lose(cluster, "vpn-1", "vpn-3")  # The remaining node is not the bootstrap node, and has no majority.
        aside.rename(directory)
        ended = await run(cluster, "run", "--node", "vpn-3")
        assert ended.returncode == 1 and "CLUSTER_REPLACED: vpn-2 belongs to" in ended.stderr, ended.stderr


async def test_a_local_backup_after_a_restart_without_a_majority_has_the_whole_log(cluster):
    """The node applies its log only when a leader tells it what is committed, and the backup does not change that."""
    async with cluster:
        owners = await fill(cluster)
        await cluster.clients["vpn-1"].get(max(owners))
        cluster.kill(*cluster.node_ids)
        cluster.start("vpn-1")
        await until(lambda: cluster.status("vpn-1"), "vpn-1 answers")
        file = cluster.directory / "backup.snap"
        saved = await run(cluster, "snapshot", "save", "--local", str(file))
        assert saved.returncode == 0, saved.stderr
        assert {record.session_id for record in load_backup(file).machine.sessions.values()} == set(owners)
        assert await cluster.clients["vpn-1"].list_sessions(consistency="local") == []


async def test_a_backup_is_saved_after_the_level_is_raised_beyond_this_release(cluster):
    async with cluster:
        await fill(cluster)
        cluster.kill(*cluster.node_ids)
        next_release = of_next_release(cluster.program())
        cluster.program = lambda: next_release
        cluster.start(*cluster.node_ids)
        await cluster.wait_ready(*cluster.node_ids)
        raised = await run(cluster, "config", "set", "level", str(NEW))
        assert raised.returncode == 0, raised.stderr
        saved = await run(cluster, "snapshot", "save", str(cluster.directory / "backup.snap"))
        assert saved.returncode == 0, saved.stderr
        assert f"protocol level {NEW}" in saved.stderr and "were not checked" in saved.stderr


async def test_recover_refuses_while_others_answer(cluster):
    """Without the confirmation phrase, nothing happens either."""
    async with cluster:
        cluster.kill("vpn-1")
        refused = await run(cluster, "recover", "--keep-sessions", "--node", "vpn-1", "--confirm", CONFIRMATION)
        assert refused.returncode == 1 and "still answer: vpn-2, vpn-3." in refused.stderr, refused.stderr
        lose(cluster, "vpn-2", "vpn-3")
        refused = await run(cluster, "recover", "--keep-sessions", "--node", "vpn-1", "--confirm", "whatever")
        assert refused.returncode == 1 and "nothing was changed" in refused.stderr, refused.stderr
        assert (
            await run(cluster, "recover", "--keep-sessions", "--node", "vpn-1", "--confirm", CONFIRMATION)
        ).returncode == 0


async def test_a_backup_restored_on_every_node_starts_no_second_cluster(cluster):
    """The nodes refuse each other, and none leads. Once the others have empty directories, one does."""
    async with cluster:
        owners = await fill(cluster)
        file = cluster.directory / "backup.snap"
        saved = await run(cluster, "snapshot", "save", str(file))
        assert saved.returncode == 0 and stat.S_IMODE(file.stat().st_mode) == 0o600, saved.stderr
        again = await run(cluster, "snapshot", "save", str(file))
        assert "backup.snap: File exists" in again.stderr
        lose(cluster, *cluster.node_ids)
        for node_id in cluster.node_ids:
            assert (
                await run(cluster, "snapshot", "restore", "--keep-sessions", str(file), "--node", node_id)
            ).returncode == 0
        before = {node_id: len(cluster.log(node_id)) for node_id in cluster.node_ids}

        def said(node_id: str, words: str) -> bool:
            return words in cluster.log(node_id)[before[node_id] :]

        async def all_refuse() -> bool:
            return all(said(node_id, "OTHER_FOUNDING") for node_id in cluster.node_ids)

        async def all_wait() -> bool:
            found = [await cluster.status(node_id) for node_id in cluster.node_ids]
            return all(
                status and "bootstrap needs all nodes to be running" in str(status["not_ready"]) for status in found
            )

        cluster.start(*cluster.node_ids)
        await until(all_refuse, "all nodes refuse each other")
        await until(all_wait, "all nodes wait for each other")
        assert not any(said(node_id, "is the leader") for node_id in cluster.node_ids)
        lose(cluster, "vpn-1", "vpn-3")
        cluster.start("vpn-1", "vpn-3")
        await cluster.wait_ready(*cluster.node_ids)
        await check_kept(cluster, owners)
