"""A revocation reaches real nodes through the cluster. Each has its own directory, so they share no file."""

import asyncio
import shutil
import subprocess
import sys
from dataclasses import replace

import pytest

from raftstore import manage
from raftstore.client import Forbidden
from raftstore.errors import ConfigError, RaftstoreError
from raftstore.manage.members.node_files import forget
from raftstore.members import REVOKED, map_as_dict, map_from_dict
from raftstore.members.revoked_names import REVOKED_NAMES_MAX
from raftstore.node.http import server
from raftstore.testing.files import free_ports
from raftstore.testing.waiting import until
from tests.support.site import OperatedCluster

pytestmark = pytest.mark.slow


async def not_enforced(revoking):
    with pytest.raises(manage.NotEnforcedError) as failure:
        await revoking
    return failure.value.revoked


async def test_a_revocation_fails_while_a_running_node_lacks_it(running):
    async with running() as site:
        site.nodes["vpn-3"].isolate({"vpn-1", "vpn-2"})
        await until(lambda: not site.nodes["vpn-3"].status()["quorum"])
        await site.serving("vpn-1", "vpn-2")
        done = await not_enforced(manage.revoke_certificates(site.cluster, ["alice"]))
        assert done.confirmed == await site.refusing("alice") == ["vpn-1", "vpn-2"] and "running vpn-3" in done.problem


async def test_an_earlier_time_in_the_file_does_not_undo_a_revocation_in_the_map(running):
    async with running(1) as site:
        await manage.revoke_certificates(site.cluster, ["alice"])
        (site.here / "revoked").write_text("alice 2020-01-01\nradius\n")
        site.copy("vpn-1", "revoked")
        await until(lambda: site.refusing("radius"), "the node has read the file")
        assert await site.refusing("alice") == ["vpn-1"]


async def test_all_nodes_refuse_a_revoked_holder_even_after_a_restart(running):
    async with running() as site:
        await site.stop("vpn-3")
        await site.serving("vpn-1", "vpn-2")
        async with site.client("alice", "vpn-2") as connected:
            await connected.status()
            output = await site.type("cert", "revoke", "alice")

            async def ask_again():
                await connected.status()

            with pytest.raises(RaftstoreError):
                await until(ask_again)  # on the open connection
        assert output.exit_code == 0, output.output
        assert "Confirmed by vpn-1, vpn-2.\nNot confirmed by vpn-3." in output.stdout and "Copy it" not in output.stdout
        assert await site.refusing("alice") == ["vpn-1", "vpn-2"]
        assert "Revoked at vpn-1, vpn-2: alice (cluster map)." in (await site.type("status")).output
        assert "Revoked in the cluster map: alice." in (await site.type("config", "check")).stdout
        trail = (await site.type("audit", "tail", "-o", "json")).stdout.splitlines()
        assert any("alice is revoked before" in line and '"operator"' in line for line in trail)

        await site.start("vpn-3")
        await site.serving("vpn-3")
        assert await site.refusing("alice") == ["vpn-1", "vpn-2", "vpn-3"]

        await site.stop(*site.nodes)
        await site.start("vpn-3")
        assert await site.refusing("alice") == ["vpn-3"], "it knows that without a majority"
        assert await site.refusing("operator") == []


async def test_a_revoked_leader_hands_over_and_comes_back_when_it_is_renewed(running):
    async with running() as site:
        leader = site.nodes["vpn-1"].status()["leader"]
        others = sorted(site.nodes.keys() - {leader})
        session = await site.nodes[leader].create("client")

        def is_gone_without_sessions():
            rows = [row for node_id in others for row in site.nodes[node_id].status()["nodes"] if row["node"] == leader]
            return not any(row["may_act_ms"] or row["sessions"] for row in rows)

        both = await not_enforced(manage.revoke_certificates(site.cluster, others))
        assert "would have no majority" in both.problem and both.confirmed == []
        (site.here / "revoked").unlink()

        term = site.nodes[leader].status()["term"]
        done = await manage.revoke_certificates(site.cluster, [leader])
        assert (done.problem, done.confirmed, done.unconfirmed) == (None, others, [])
        assert site.nodes[leader].status()["term"] > term, "it has seen the election, before it was cut off"
        await until(lambda: not any(peer["connected"] for peer in site.nodes[leader].status()["peers"]))
        await until(lambda: not site.nodes[leader].owns("client"), "its lease has run out")
        await site.serving(*others)
        second = await not_enforced(manage.revoke_certificates(site.cluster, others[:1]))
        assert "would have no majority" in second.problem
        await site.nodes[others[0]].create("meanwhile")
        await site.nodes[others[0]].terminate("client", expected_version=session.state_version, operator=True)
        await until(is_gone_without_sessions)

        async def advises_renewal():  # The two others may be in an election for a moment.
            return (await site.type("status")).stdout.endswith(f"raftstore cert renew {leader}\n")

        await until(advises_renewal)

        (site.here / "revoked").unlink()  # as if the CA key were on another machine
        assert f"Add this line to {site.here}/revoked: {leader} 2" in (await site.type("config", "check")).stderr
        assert (await site.type("cert", "renew", leader)).exit_code == 0
        site.copy(leader, f"{leader}.pem", f"{leader}.key")
        await site.serving(*site.nodes)
        assert await site.nodes[leader].get("meanwhile") is not None


async def test_without_a_majority_the_file_applies_and_is_committed_later(running, monkeypatch):
    async with running() as site:
        await site.stop("vpn-2", "vpn-3")
        await until(lambda: site.nodes["vpn-1"].status()["leader"] is None)
        await asyncio.sleep(10)  # This puts the virtual clock well ahead of the one that certificates go by.
        with monkeypatch.context() as patch:
            patch.setattr("raftstore.manage.certificates.revocation.REVOKE_RETRY_MAX_S", 0)
            output = await site.type("cert", "revoke", "alice", "vpn-2", "vpn-3")
            assert (
                output.exit_code == 1 and "NOT confirmed" in output.stderr and "Copy it to all nodes" in output.stdout
            )
        assert await site.refusing("operator") == []

        assert (await site.type("cert", "renew", "vpn-2", "vpn-3")).exit_code == 0
        site.copy("vpn-1", "revoked")
        for node_id in ("vpn-2", "vpn-3"):
            site.copy(node_id, f"{node_id}.pem", f"{node_id}.key")
            await site.start(node_id)
        await site.seated()
        assert await site.refusing("alice") == ["vpn-1"]

        with (site.here / "revoked").open("a") as file:
            file.write("radius\n")
        output = await site.type("cert", "revoke", "--from-file")
        assert output.exit_code == 0 and "Only the file refuses radius" in output.output
        # The command does not wait for the nodes that it revokes.
        await until(lambda: all("alice" in node.cluster_map().revoked for node in site.nodes.values()))
        assert await site.refusing("alice") == ["vpn-1", "vpn-2", "vpn-3"]
        assert site.nodes["vpn-2"].cluster_map().revoked.keys() == {"alice", "vpn-2", "vpn-3"}

        assert (await site.type("cert", "forget", "alice")).exit_code == 0
        await until(lambda: not any("alice" in node.cluster_map().revoked for node in site.nodes.values()))
        assert await site.refusing("alice") == ["vpn-1"], "the cluster cannot undo a line of the file"


@pytest.mark.real_clock  # The second revocation waits for the next second of the clock that certificates go by.
async def test_other_changes_and_other_roles_leave_revocations_alone(running):
    async with running(1) as site:
        node = site.nodes["vpn-1"]
        revoked = (await manage.revoke_certificates(site.cluster, ["alice"])).before
        async with site.client("operator", "vpn-1") as client:
            shown = map_as_dict(node.cluster_map().with_settings({"sessions.sessions_max": 777}))
            del shown["revoked"]  # as an earlier command line does
            assert (await client.change_map(map_from_dict(shown))).revoked == revoked
        assert (await manage.change_settings(site.cluster, {"sessions.sessions_max": 778})).revoked == revoked
        with pytest.raises(ConfigError):
            await manage.change_settings(site.cluster, {REVOKED: ""})
        async with site.client("radius", "vpn-1") as client:
            with pytest.raises(Forbidden):
                await client.change_map(node.cluster_map().with_revoked({}))

        assert (await site.type("cert", "client", "alice", str(site.here / "new"), "--role", "read")).exit_code == 0
        assert await site.refusing("new/alice") == []
        assert (await manage.revoke_certificates(site.cluster, ["alice"])).problem is None
        assert await site.refusing("new/alice") == ["vpn-1"], "even if all that has happened within a second"


async def test_operators_revoke_themselves_only_with_the_ca_key(running, monkeypatch):
    monkeypatch.setattr(server, "REVOCATION_POLL_S", 600)  # Otherwise the node may disconnect before it responds.
    async with running(1) as site:
        (site.here / "ca.key").rename(site.root / "ca.key")
        done = await not_enforced(manage.revoke_certificates(site.cluster, ["operator", "alice"]))
        assert "let another operator revoke it" in done.problem and done.confirmed == []
        assert (await site.refusing("operator"), await site.refusing("alice")) == ([], ["vpn-1"])

        (site.root / "ca.key").rename(site.here / "ca.key")
        done = await manage.share_revocations(site.cluster, ["operator"])
        assert (done.problem, done.confirmed, await site.refusing("operator")) == (None, ["vpn-1"], ["vpn-1"])
        (site.here / "revoked").unlink()
        # A refused command exits before TLS is shut down, and leaves that socket open until its process exits.
        renew = [sys.executable, "-m", "raftstore", "cert", "renew", "operator", "-c", site.cluster.config_path]
        await asyncio.to_thread(subprocess.run, renew, check=True, timeout=60)
        assert await site.refusing("operator") == []


async def test_revocations_survive_a_restore_and_a_recovery_and_reach_a_new_disk_in_a_snapshot(running):
    async with running() as site:
        await manage.revoke_certificates(site.cluster, ["alice"])
        await manage.save_backup(site.cluster, site.root / "backup")
        await site.stop(*site.nodes)
        for node_id in site.config.node_ids:
            shutil.rmtree(site.config_of(node_id).node(node_id).data_dir)
        manage.restore_cluster(site.config_of("vpn-1"), "vpn-1", site.root / "backup", end_sessions=False)
        await site.start("vpn-1")
        assert await site.refusing("alice") == ["vpn-1"]
        await site.start("vpn-2")
        await site.start("vpn-3")
        await site.serving(*site.nodes)
        assert await site.refusing("alice") == ["vpn-1", "vpn-2", "vpn-3"]

        await site.stop(*site.nodes)
        manage.recover_cluster(site.config_of("vpn-2"), "vpn-2", confirm="the others are gone", end_sessions=False)
        await site.start("vpn-2")
        assert await site.refusing("alice") == ["vpn-2"]


async def test_a_new_member_with_a_revoked_name_joins_and_refuses_the_others(running):
    async with running(1) as site:
        await manage.revoke_certificates(site.cluster, ["alice", "vpn-2"], issued_elsewhere=True)
        (site.here / "revoked").unlink()  # as if the command had been run on another machine
        peer, api = free_ports(2)
        with (site.here / "cluster.conf").open("a") as file:
            file.write(f'[[node]]\nid = "vpn-2"\npeer = "127.0.0.1:{peer}"\napi = "tcp:127.0.0.1:{api}"\n')
            file.write('role = "learner"\n')
        site.cluster = replace(site.cluster)
        site.config = site.cluster.config
        await manage.add_member(site.cluster, "vpn-2", f"127.0.0.1:{peer}", role="learner")
        site.copy("vpn-2", "cluster.conf", "ca.pem", "vpn-2.pem", "vpn-2.key")
        await site.start("vpn-2")
        await site.serving("vpn-2")
        assert await site.refusing("alice") == ["vpn-1", "vpn-2"]


async def test_a_list_that_is_too_long_stays_in_the_file(running):
    async with running(1) as site:
        names = [f"{number:064}" for number in range(REVOKED_NAMES_MAX + 1)]
        with pytest.raises(manage.NotEnforcedError, match=f"can hold {REVOKED_NAMES_MAX}"):
            await manage.revoke_certificates(site.cluster, names)
        assert (await manage.share_revocations(site.cluster, names[1:])).problem is None
        with pytest.raises(RaftstoreError, match="cert forget"):
            await manage.change_settings(site.cluster, {"limits.entry_bytes_max": 4_096})
        await manage.forget_revocations(site.cluster, names[1:2])
        assert (await manage.share_revocations(site.cluster, names[:1])).problem is None


async def test_each_sticky_node_is_asked(running):
    async with running(2, strategy="sticky") as site:
        await site.stop("vpn-2")
        done = await not_enforced(manage.revoke_certificates(site.cluster, ["alice"]))
        assert (done.confirmed, done.unconfirmed) == (["vpn-1"], ["vpn-2"]) and "vpn-2 is sticky" in done.problem
        await site.start("vpn-2")
        await site.serving("vpn-2")
        assert await site.refusing("alice") == ["vpn-1"]
        assert (await manage.share_revocations(site.cluster)).confirmed == ["vpn-1", "vpn-2"]
        assert await site.refusing("alice") == ["vpn-1", "vpn-2"]


@pytest.mark.parametrize(
    ("lines", "problem"), [("", "does not revoke anyone"), ("alice 2999-01-01", "in the past"), ("a b", "Fix that")]
)
async def test_only_unambiguous_lines_that_are_due_are_committed(tmp_path, lines, problem):
    site = OperatedCluster(tmp_path, 1, {}, {})
    (site.here / "revoked").write_text(lines)
    with pytest.raises(manage.ProcedureError, match=problem):
        await manage.share_revocations(site.cluster)


async def test_renewing_all_heeds_changes_that_were_made_from_another_machine(running):
    async with running() as site:
        assert (await manage.revoke_certificates(site.cluster, ["vpn-3"])).problem is None
        (site.here / "revoked").unlink()
        forget(site.cluster, "vpn-2")
        before = {file.name: file.read_bytes() for file in site.here.glob("*.pem")}
        done = await site.type("cert", "renew", "--all")
        renewed = {name for name, content in before.items() if (site.here / name).read_bytes() != content}
        assert (done.exit_code, renewed) == (0, {"vpn-1.pem", "operator.pem"})
        assert "vpn-3 is revoked" in done.stderr and "vpn-2 belongs to the cluster, but" in done.stderr
