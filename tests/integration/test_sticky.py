"""The sticky strategy on real processes: each node has sole authority over the sessions whose ids name it."""

import asyncio
import json
from collections.abc import Iterator

import pytest
from click.testing import CliRunner, Result

from raftstore.cli.main import main
from raftstore.client import Client
from raftstore.errors import InvalidArgument, Rejected
from raftstore.types import Reason, Session
from tests.integration.real_cluster import RealCluster
from tests.integration.real_waiting import binding, until

pytestmark = pytest.mark.real_clock


@pytest.fixture(scope="module")
def shared() -> Iterator[RealCluster]:
    """Three sticky nodes, which the tests of this file share."""
    with RealCluster(strategy="sticky") as real:
        yield real


def cli(cluster: RealCluster, *arguments: str) -> Result:
    """Run `raftstore ARGUMENTS` with the cluster's configuration, in this process, because that is faster."""
    done = CliRunner().invoke(main, [*arguments, "--config", str(cluster.config_path)], prog_name="raftstore")
    if done.exception is not None and not isinstance(done.exception, SystemExit):
        raise done.exception
    return done


async def reattached_as_soon_as_possible(client: Client, session: Session) -> Session:
    """Reattach a session at a node that was killed and restarted. It must wait until its old lease has lapsed."""

    async def once() -> Session | None:
        now = await client.get(session.session_id)
        try:
            return await client.reattach(now.session_id, expected_version=now.state_version, binding=binding())
        except Rejected as refusal:
            assert refusal.reason in (Reason.OWNER_STILL_LIVE, Reason.VERSION_MISMATCH), refusal
            return None

    again: Session = await until(once, f"{session.session_id} is reattached")
    return again


def test_the_node_generates_the_id_and_every_other_node_names_it(cluster: RealCluster) -> None:
    """Other nodes refuse every read and change, and name the right node. Callers cannot choose an id."""

    async def work() -> str:
        async with cluster.connect() as nodes:
            session = await nodes["vpn-2"].create(binding=binding())
            sid = session.session_id
            assert (session.owner, session.epoch, session.state_version) == ("vpn-2", 1, 1)
            assert await nodes["vpn-2"].owns(sid, 1)
            for wrong in (nodes["vpn-1"], nodes["vpn-3"]):
                for ask in (
                    lambda node: node.get(sid),
                    lambda node: node.get(sid, consistency="local"),
                    lambda node: node.reattach(sid, expected_version=1, binding=binding()),
                    lambda node: node.terminate(sid, expected_version=1, operator=True),
                ):
                    with pytest.raises(Rejected, match="send the request there") as refused:
                        await ask(wrong)
                    assert (refused.value.reason, refused.value.owner) == (Reason.OWNERSHIP_CONFLICT, "vpn-2")
            with pytest.raises(InvalidArgument, match="session_id: must be omitted in the sticky strategy"):
                await nodes["vpn-1"].create("alice")
            with pytest.raises(Rejected) as unknown:
                await nodes["vpn-1"].get("alice")
            assert unknown.value.reason is Reason.SESSION_NOT_FOUND
            return sid

    sid = asyncio.run(work())
    elsewhere = cli(cluster, "session", "get", sid, "--node", "vpn-1")
    assert (elsewhere.exit_code, "Ask that node with --node vpn-2" in elsewhere.stderr) == (4, True)
    for read in ("get", "explain"):  # Without --node they go to the owner.
        assert json.loads(cli(cluster, "session", read, sid, "-o", "json").stdout)["session"]["owner"] == "vpn-2"
    assert json.loads(cli(cluster, "route", sid, "-o", "json").stdout)["routes"] == [{"key": sid, "node": "vpn-2"}]
    made = json.loads(cli(cluster, "session", "create", "--node", "vpn-3", "-o", "json").stdout)["session"]
    assert (made["owner"], made["preferred_owner"]) == ("vpn-3", "vpn-3")


def test_sessions_do_not_move(cluster: RealCluster) -> None:
    """An operator can neither migrate nor fail over a session, and the command says why."""
    made = json.loads(cli(cluster, "session", "create", "--node", "vpn-2", "-o", "json").stdout)["session"]
    at = (made["session_id"], "-e", "1", "--node", "vpn-2")
    for command in (("migrate", *at, "--to", "vpn-1"), ("failover", *at)):
        done = cli(cluster, "session", *command)
        assert (done.exit_code, "a session stays at the node that its id names" in done.stderr) == (2, True), done
    done = cli(cluster, "leader", "transfer")
    assert (done.exit_code, "each node is always its own leader" in done.stderr) == (2, True), done


async def test_a_killed_node_stops_no_other_node_and_comes_back_with_its_sessions(cluster: RealCluster) -> None:
    """While two of three nodes are dead, the third one serves. After the restart every session is where it was."""
    async with cluster.connect() as nodes:
        made = {name: await node.create(binding=binding()) for name, node in nodes.items()}
        cluster.kill("vpn-1", "vpn-3")
        mine = made["vpn-2"]
        again = await nodes["vpn-2"].reattach(mine.session_id, expected_version=1, binding=binding())
        assert again.state_version == 2
        for lost in ("vpn-1", "vpn-3"):
            with pytest.raises(Rejected) as refused:
                await nodes["vpn-2"].get(made[lost].session_id)
            assert refused.value.owner == lost
        cluster.start("vpn-1", "vpn-3")
        for back in ("vpn-1", "vpn-3"):
            await cluster.wait_ready(back)
            found = await reattached_as_soon_as_possible(nodes[back], made[back])
            assert (found.owner, found.epoch) == (back, 1)
    verified = await asyncio.to_thread(cli, cluster, "audit", "verify")
    assert verified.exit_code == 0 and "each node has its own trail" in verified.stdout, verified.output
    assert (await asyncio.to_thread(cli, cluster, "status")).exit_code == 0


def test_a_drained_node_is_empty_when_its_sessions_have_ended(cluster: RealCluster) -> None:
    """It neither takes nor renews sessions, and ends the remaining ones on request. A restart ends the drain."""

    async def begin() -> Session:
        async with cluster.connect() as nodes:
            return await nodes["vpn-3"].create(binding=binding())

    session = asyncio.run(begin())
    report = json.loads(cli(cluster, "drain", "--node", "vpn-3", "-o", "json").stdout)
    assert report["remaining"] > 0 and 0 < report["empty_in_ms"] <= 3_600_000

    async def refused() -> None:
        async with cluster.connect() as nodes:
            node = nodes["vpn-3"]
            for ask in (node.create(), node.renew(session.session_id, expected_version=1)):
                with pytest.raises(Rejected) as refused:
                    await ask
                assert refused.value.reason is Reason.NODE_DRAINING
            again = await node.reattach(session.session_id, expected_version=1, binding=binding())
            assert again.expires_at_ms == session.expires_at_ms

    asyncio.run(refused())
    assert "at the latest" in cli(cluster, "drain", "--node", "vpn-3", "--end-in", "0s").stdout

    async def ended() -> None:
        async with cluster.connect() as nodes:
            node = nodes["vpn-3"]

            async def is_empty() -> bool:
                return (await node.status())["drain"]["remaining"] == 0

            await until(is_empty, "vpn-3 is empty")
            assert (await node.get(session.session_id)).reason == "DRAIN"

    asyncio.run(ended())
    assert "vpn-3 is draining: 0 sessions left" in cli(cluster, "status").stdout
    assert cluster.stop("vpn-3") == 0
    cluster.start("vpn-3")
    asyncio.run(cluster.wait_ready("vpn-3"))
    assert cli(cluster, "session", "create", "--node", "vpn-3").exit_code == 0


@pytest.mark.parametrize("strategy", ["shared", "sticky"])
def test_a_directory_of_the_other_strategy_is_refused_and_a_new_policy_applies_to_new_sessions(strategy: str) -> None:
    """The error says what to do instead. Old sessions keep the policy with which they were created."""

    def create(real: RealCluster) -> str:
        return str(json.loads(cli(real, "session", "create", "-o", "json").stdout)["session"]["session_id"])

    with RealCluster(1, strategy=strategy) as real:
        older = create(real)
        assert real.stop("vpn-1") == 0
        other = {"shared": "sticky", "sticky": "shared"}[strategy]
        said = real.refused_start("vpn-1", real.write_config("other.conf", strategy=other))
        assert f"belongs to strategy '{strategy}'" in said and "empty data directory" in said
        real.reconfigure(partition_policy="terminate")
        real.start("vpn-1")
        asyncio.run(real.wait_ready("vpn-1"))
        if strategy == "shared":  # There, cluster.conf only configures the bootstrap.
            assert cli(real, "config", "set", "partition_policy", "terminate").exit_code == 0
        for session_id, policy in ((older, "deny"), (create(real), "terminate")):
            shown = json.loads(cli(real, "session", "get", session_id, "-o", "json").stdout)
            assert shown["session"]["policy"] == policy
